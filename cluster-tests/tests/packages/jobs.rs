//! Batch programs, which run to completion.

use super::Job;

pub(crate) const ALL: &[Job] = &[
    Job {
        prepare: r#"python3 -c '
for i in range(400):
    print("double f%d(double *a, int n) { double s = %d; for (int i = 0; i < n; i++) s += a[i] * %d + s / (i + 3); return s; }" % (i, i, i * 7))
' > a.c"#,
        ..Job::new(
            "gcc",
            &["gcc", "python3"],
            "for i in $(seq $((N * 4))); do gcc -O2 -c -DN=$i a.c -o a$i.o && sha256sum a$i.o; done",
        )
    },
    Job {
        prepare: r"
for i in $(seq $((N * 30))); do echo 'int f'$i'(int a) { for (int i = 0; i < a; i++) a ^= i * '$i'; return a; }' > f$i.c; done
printf 'OBJECTS = $(patsubst %%.c,%%.o,$(wildcard *.c))\nall: $(OBJECTS)\n\tcat $(sort $^) | sha256sum\n%%.o: %%.c\n\tgcc -O2 -c -o $@ $<\n' > Makefile",
        ..Job::new("make", &["make", "gcc"], "make -s -j4 && make -s -j4")
    },
    Job::new(
        "git",
        &["git"],
        r"
export GIT_AUTHOR_DATE=2026-01-01T00:00:00Z GIT_COMMITTER_DATE=2026-01-01T00:00:00Z
git init -q a && cd a && git config user.email a@example.com && git config user.name a
for i in $(seq $((N * 40))); do seq $((i * 500)) > f$((i % 7)); git add -A; git commit -q -m $i; done
git gc -q; git fsck; git log --format=%H | sha256sum; git clone -q . ../b && git -C ../b rev-parse HEAD",
    ),
    Job {
        prepare: "mkdir a && for i in $(seq 200); do seq $((i * 300)) > a/$i; done",
        ..Job::new(
            "rsync",
            &["rsync"],
            "for i in $(seq $((N * 3))); do rsync -a --checksum a/ b$i/ && diff -r a b$i && ls b$i | wc -l; done",
        )
    },
    Job::new(
        "ffmpeg",
        &["ffmpeg"],
        r"
exact='-fflags +bitexact -flags:v +bitexact'
for i in $(seq $N); do
    ffmpeg -nostdin -v error -f lavfi -i testsrc2=size=640x360:rate=25:duration=2$i -c:v mpeg4 -threads 2 $exact -f avi -y a.avi
    sha256sum a.avi; ffmpeg -nostdin -v error -i a.avi -f framemd5 - | sha256sum
done",
    ),
    Job::new(
        "R",
        &["Rscript"],
        r#"Rscript -e '
set.seed(7); x <- matrix(rnorm(160000), 400); s <- 0
for (i in 1:(25 * as.numeric(Sys.getenv("N")))) { s <- s + sum(solve(x + diag(400) * i)); cat(i, format(s, digits = 12), "\n") }
print(summary(lm(dist ~ speed, cars)))'"#,
    ),
    Job::new(
        "node",
        &["node"],
        r#"node -e '
const { Worker } = require("worker_threads"), { createHash } = require("crypto"), fs = require("fs");
const work = `const { parentPort, workerData } = require("worker_threads"); let s = workerData;
  for (let i = 0; i < 2e8 * ${process.env.N}; i++) s = (s * 31 + i) % 1000003; parentPort.postMessage(workerData + " " + s)`;
const all = [0, 1].map(n => new Promise(done => new Worker(work, { eval: true, workerData: n }).on("message", done)));
let n = 0;
const tick = setInterval(() => {
  fs.writeFileSync("f", "x".repeat(100000 + n));
  console.log(n, createHash("sha256").update(fs.readFileSync("f")).digest("hex"));
  if (++n == 40 * process.env.N) { clearInterval(tick); Promise.all(all).then(all => console.log(all)); }
}, 40);'"#,
    ),
    Job {
        prepare: r#"cat > A.java <<'END'
import java.util.*; import java.util.concurrent.*;
public class A {
  static long work(int a, int b) { long s = 0; List<String> l = new ArrayList<>();
    for (int i = 0; i < 60000; i++) l.add("" + (i * 31 + a * b) % 1009);
    Collections.sort(l); for (String w : l) s = s * 31 + w.hashCode(); return s; }
  public static void main(String[] args) throws Exception {
    ExecutorService pool = Executors.newFixedThreadPool(3); long sum = 0;
    for (int round = 0; round < 20 * Integer.parseInt(args[0]); round++) { List<Future<Long>> all = new ArrayList<>(); int r = round;
      for (int i = 0; i < 6; i++) { int n = i; all.add(pool.submit(() -> work(n, r))); }
      for (Future<Long> one : all) sum += one.get();
      System.out.println(round + " " + sum); }
    pool.shutdown(); } }
END
javac A.java"#,
        // The default heap grows with the machine's memory, and all of it changes between two collections. A move of
        // half a gigabyte is rightly refused on a busy machine.
        ..Job::new("java", &["java", "javac"], "java -Xmx64m A $N")
    },
    Job::new(
        "php",
        &["php"],
        r#"php -r '
mt_srand(3); $a = array_fill(0, 1000, 0);
for ($i = 0; $i < 12000000 * getenv("N"); $i++) { $a[$i % 1000] += mt_rand(0, 9); if ($i % 200000 == 0) echo $i, " ", array_sum($a), "\n"; }
for ($i = 0; $i < 30; $i++) { file_put_contents("f", str_repeat(chr(65 + $i), 2000000)); echo md5_file("f"), "\n"; }'"#,
    ),
    Job::new(
        "ruby",
        &["ruby"],
        r##"ruby -e '
r = Random.new(5); h = Hash.new(0); n = ENV["N"].to_i
(20 * n).times { |k| 200_000.times { h[r.rand(5000)] += 1 }; puts "#{k} #{h.values.max}"; $stdout.flush }
p 4.times.map { |i| Thread.new { (1..200_000).sum { |x| x * i } } }.map(&:value); puts `echo a child`'"##,
    ),
    Job::new(
        "lua",
        &["lua5.4"],
        r#"lua5.4 -e '
local t = {} for k = 1, 40 * os.getenv("N") do for i = 1, 1500000 do local j = (i * k) % 1000 t[j] = (t[j] or 0) + i end print(k, t[7]) io.flush() end'"#,
    ),
    Job::new(
        "octave",
        &["octave-cli"],
        r#"octave-cli --norc --eval '
s = 0; for i = 1:(40 * str2num(getenv("N"))), a = reshape(mod((1:160000) * i, 997), 400, 400); s = s + sum(sum(inv(a + eye(400) * 1000))); printf("%d %.8g\n", i, s); end'"#,
    ),
    Job::new(
        "gnuplot",
        &["gnuplot"],
        r#"for i in $(seq $((N * 15))); do gnuplot -e "set table; set isosamples 20; splot sin(x*$i)*cos(y)" | sha256sum; done"#,
    ),
    Job::new(
        "imagemagick",
        &["convert"],
        "for i in $(seq $((N * 3))); do convert -size 900x900 gradient:red-blue -swirl ${i}0 -blur 0x6 -resize 50% ppm:- | sha256sum; done",
    ),
    Job {
        part: Some("gawk"),
        ..Job::new(
            "gawk",
            &["gawk"],
            "seq $((N * 4000000)) | gawk '{ s += $1 * NR % 7; a[$1 % 1000]++ } NR % 500000 == 0 { print NR, s; fflush() } END { print length(a), s }'",
        )
    },
    Job::new(
        "bc",
        &["bc"],
        "for i in $(seq $N); do echo \"scale=$((1800 + i)); 4*a(1); e(1)\" | bc -l | sha256sum; done",
    ),
    Job {
        prepare: "seq $((N * 700000)) > a; seq 900000 1900000 > b",
        ..Job::new(
            "7z",
            &["7z"],
            "7z a -mmt=2 -mx=5 t.7z a b > log; 7z x -so t.7z | sha256sum; 7z t t.7z | grep -c Ok",
        )
    },
    Job {
        prepare: "seq $((N * 6000000)) > a",
        ..Job::new(
            "zstd",
            &["zstd"],
            "zstd -q -T2 -14 a -o a.zst; sha256sum a.zst; zstd -dc a.zst | sha256sum",
        )
    },
    Job::new(
        "ghostscript",
        &["gs"],
        r"
draw='0 1 400 { /i exch def i 400 div 0.5 0.2 setrgbcolor i i 200 0 360 arc fill } for showpage'
for i in $(seq $((N * 6))); do gs -q -dBATCH -dNOPAUSE -sDEVICE=ppmraw -r30$i -sOutputFile=- -c $draw | sha256sum; done",
    ),
    Job {
        prepare: r#"python3 -c '
print("digraph {"); [print(i, "->", (i * 7 + 3) % 150, ";", i, "->", i * 3 % 150) for i in range(150)]; print("}")' > a.dot"#,
        ..Job::new(
            "graphviz",
            &["dot", "python3"],
            "for i in $(seq $((N * 4))); do dot -Gsep=$i -Tplain a.dot | sha256sum; done",
        )
    },
    Job {
        prepare: "printf 'camera{location <0,2,-3> look_at <0,1,2>} light_source{<2,4,-3> rgb 1} \
                  sphere{<0,1,2>,2 pigment{rgb <1,1,0>} finish{reflection .5}} plane{y,-1 pigment{checker rgb 1 rgb 0}}' > a.pov",
        ..Job::new(
            "povray",
            &["povray"],
            "for i in $(seq $((N * 2))); do povray +Ia.pov +Oa.ppm +FP +W${i}80 +H600 +A0.1 -D +WT2 2> log; grep -av '^#' a.ppm | sha256sum; done",
        )
    },
    Job::new(
        "tcl",
        &["tclsh"],
        r#"echo '
set s 0
for {set k 0} {$k < 15 * $env(N)} {incr k} { for {set i 0} {$i < 500000} {incr i} { set s [expr {($s * 31 + $i) % 1000003}] }; puts "$k $s"; flush stdout; after 10 }
puts [exec seq 3]' > a.tcl; tclsh a.tcl"#,
    ),
    Job::new(
        "sbcl",
        &["sbcl"],
        r#"cat > a.lisp <<'END'
(let ((s 0)) (dotimes (k (* 20 (parse-integer (sb-posix:getenv "N"))))
  (dotimes (i 9000000) (setf s (mod (+ (* s 31) i) 1000003)))
  (let ((l (sort (loop for i below 100000 collect (mod (* i 7919) 10007)) #'<))) (format t "~a ~a ~a~%" k s (nth 1000 l)) (finish-output))))
END
sbcl --noinform --non-interactive --eval '(require :sb-posix)' --load a.lisp"#,
    ),
    Job::new("sqlite", &["sqlite3"], SQLITE),
    Job {
        part: Some("sqlite3"),
        allowed_reasons: MAPPED_FILE,
        ..Job::new(
            "sqlite_wal",
            &["sqlite3"],
            // It can migrate only until it maps the log's index, so it computes first.
            concat!(
                "first='with recursive n(x) as (select 1 union all select x + 1 from n where x < 5000000)\n",
                "select count(*) from n; pragma journal_mode = wal;'\n",
                include_str!("sqlite.sh")
            ),
        )
    },
    Job::new(
        "vim",
        &["vim"],
        r"
for i in $(seq $((N * 3))); do
    seq $((i * 20000)) > t; vim -u NONE -es -c 'g/7/s/1/x/g' -c 'sort! n' -c 'g/^9/m0' -c '%s/\(\d\)\(\d\)/\2\1/g' -c wq t; sha256sum t
done",
    ),
    Job::new(
        "stress_ng",
        &["stress-ng"],
        r"
classes='--vm 1 --vm-bytes 32m --shm 1 --sem 1 --mq 1 --pipe 1 --sock 1 --timer 1 --futex 1'
stress-ng --verify $classes -t $((N * 2 + 2)) > log 2>&1; echo $?; grep -c -i -E 'fail|error' log",
    ),
    Job {
        prepare: BUILD_MPI_RING,
        // A rank that is starting opens the launcher's memory before it maps it.
        allowed_reasons: &["(ring) has its shared memory open as a file"],
        ..Job::new(
            "mpi",
            &["mpirun", "mpicc"],
            "TMPDIR=/dev/shm mpirun --oversubscribe -n 3 ./ring $((N * 30))",
        )
    },
    Job {
        prepare: BUILD_MPI_RING,
        part: Some("ring"),
        ..Job::new(
            "mpi_over_tcp",
            &["mpirun", "mpicc"],
            "PMIX_MCA_gds=hash mpirun --oversubscribe --mca btl tcp,self --mca btl_tcp_if_include lo -n 2 ./ring $((N * 6))",
        )
    },
    Job {
        // It asks each network interface for its wireless protocol.
        allowed_reasons: &[MAPPED_FILE[0], MAPPED_FILE[1], "ioctl with command 0x8b01"],
        ..Job::new(
            "chromium",
            &["chromium"],
            r#"
echo '<script>let s = 0; for (let i = 0; i < 1e8; i++) s = (s * 31 + i) % 1000003; document.write(s)</script>' > a.html
for i in $(seq $((N * 2))); do
    chromium --headless --no-sandbox --disable-gpu --disable-background-networking --host-resolver-rules='MAP * ~NOTFOUND' --dump-dom a.html 2> log
done"#,
        )
    },
    Job::new("python", &["python3"], include_str!("python.sh")),
];

/// The messages for a shared writable file mapping: as a refusal before a migration, and as a reason to come home after
/// one.
pub(crate) const MAPPED_FILE: &[&str] =
    &["writable memory shared with a file", "mmap of a shared writable file"];

const SQLITE: &str = include_str!("sqlite.sh");

pub(crate) const BUILD_MPI_RING: &str = r#"cat > ring.c <<'END'
#include <mpi.h>
#include <stdio.h>
#include <stdlib.h>
int main(int argc, char **argv) {
    static double part[20000]; double sum = 0, all; int me, count;
    MPI_Init(&argc, &argv); MPI_Comm_rank(MPI_COMM_WORLD, &me); MPI_Comm_size(MPI_COMM_WORLD, &count);
    for (int round = 0; round < atoi(argv[1]); round++) {
        for (int step = 0; step < 300; step++) {
            for (int i = 0; i < 20000; i++) part[i] = part[i] * 0.5 + me + round;
            MPI_Sendrecv_replace(part, 20000, MPI_DOUBLE, (me + 1) % count, 0, (me + count - 1) % count, 0, MPI_COMM_WORLD, MPI_STATUS_IGNORE);
        }
        sum = 0; for (int i = 0; i < 20000; i++) sum += part[i];
        MPI_Allreduce(&sum, &all, 1, MPI_DOUBLE, MPI_SUM, MPI_COMM_WORLD);
        if (me == 0) { printf("%d %.6f\n", round, all); fflush(stdout); }
    }
    MPI_Finalize(); return 0;
}
END
mpicc -O2 -o ring ring.c"#;
