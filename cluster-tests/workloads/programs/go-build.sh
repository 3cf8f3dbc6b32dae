# Go builds a web server and the packages that it uses, without its cache.
debian_packages="golang-go"
export CGO_ENABLED=0

prepare() {
    seq "$SCALE" >list
    echo 'module demo' >go.mod
    cat >main.go <<'END'
package main
import ("net/http"; _ "net/http/pprof"; _ "html/template"; _ "encoding/xml"; _ "database/sql")
func main() { http.ListenAndServe("", nil) }
END
}

command="xargs -a list -I{} go build -a -p 8 -o demo{}"

result() { sha256sum demo*; }
