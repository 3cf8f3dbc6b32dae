//! Servers whose clients stay at home and check the replies.

use super::Job;

pub(crate) const ALL: &[Job] = &[
    Job {
        prepare: r#"
mkdir www; seq 20000 > www/a.txt
modules=/usr/lib/apache2/modules
cat > conf <<END
ServerName localhost
Listen 8081
PidFile /tmp/job/pid
ErrorLog /tmp/job/errors
LoadModule mpm_event_module $modules/mod_mpm_event.so
LoadModule authz_core_module $modules/mod_authz_core.so
DocumentRoot /tmp/job/www
StartServers 2
END"#,
        part: Some("apache2"),
        ..Job::new(
            "apache",
            &["apache2", "ab"],
            r"
apache2 -DFOREGROUND -f /tmp/job/conf & until [ -s pid ]; do sleep 0.1; done
for i in $(seq $((N * 6))); do ab -q -n 500 -c 4 http://127.0.0.1:8081/a.txt | grep -E 'Complete|Failed|Document Length'; done
kill %1; wait",
        )
    },
    Job {
        part: Some("memcached"),
        ..Job::new(
            "memcached",
            &["memcached", "python3"],
            r#"
memcached -p 11311 -l 127.0.0.1 -U 0 & python3 -c '
import hashlib, os, socket, time
while True:
    try: line = socket.create_connection(("127.0.0.1", 11311)); break
    except OSError: time.sleep(0.05)
file, digest = line.makefile("rwb"), hashlib.sha256()
for turn in range(250 * int(os.environ["N"])):
    for i in range(300):
        value = b"%d-" % (i * turn) * (i % 50 + 1); file.write(b"set k%d 0 0 %d\r\n%s\r\n" % (i, len(value), value))
    file.flush(); assert all(file.readline() == b"STORED\r\n" for _ in range(300))
    for i in range(300): file.write(b"get k%d\r\n" % i)
    file.flush()
    for i in range(300): digest.update(file.read(int(file.readline().split()[3]) + 2)); file.readline()
    print(turn, digest.hexdigest())'
kill %1; wait"#,
        )
    },
    Job {
        prepare: "mariadb-install-db --datadir=/tmp/job/data --auth-root-authentication-method=normal",
        part: Some("mariadbd"),
        allowed_reasons: super::jobs::MAPPED_FILE,
        ..Job::new(
            "mariadb",
            &["mariadbd", "mariadb"],
            r#"
mariadbd --datadir=/tmp/job/data --socket=/tmp/job/socket --pid-file=/tmp/job/pid --innodb-use-native-aio=0 --skip-networking 2> log &
until mariadb -u root -S socket -e 'create database t' 2> /dev/null; do sleep 0.1; done
ask="mariadb -u root -S socket"
$ask t -e 'create table a(i int primary key auto_increment, b varchar(200), c int, key(c))'
for i in $(seq $((N * 20))); do
    $ask t -e "insert into a(b, c) select md5(seq), seq % $((i + 2)) from seq_1_to_2000; select count(*), sum(c) from a; update a set c = c + 1 where i % 7 = $((i % 7))"
done
$ask t -e 'checksum table a; check table a'; $ask -e shutdown; wait"#,
        )
    },
    Job {
        prepare: INITDB,
        part: Some("/tmp/job/server"),
        allowed_reasons: AT_SHUTDOWN,
        ..Job::new("postgres", &["pgbench", "psql"], PGBENCH)
    },
    // Migrating one backend process takes the whole server along.
    Job {
        prepare: INITDB,
        part: Some("/tmp/job/backend"),
        allowed_reasons: AT_SHUTDOWN,
        ..Job::new("postgres_backend", &["pgbench", "psql"], PGBENCH)
    },
    Job {
        prepare: r"
mkdir www; seq 20000 > www/a.txt
cat > conf <<END
daemon off; worker_processes 3; pid pid; events {}
http {
    access_log off; $(printf '%s_temp_path temp; ' client_body proxy fastcgi uwsgi scgi)
    server { listen 127.0.0.1:8082; root www; }
}
END",
        part: Some("/tmp/job/pid"),
        ..Job::new(
            "nginx",
            &["nginx", "ab"],
            r"
nginx -p /tmp/job -e errors -c conf & until [ -s pid ]; do sleep 0.1; done
for i in $(seq $((N * 10))); do ab -q -n 500 -c 4 http://127.0.0.1:8082/a.txt | grep -E 'Complete|Failed|Document Length'; done
kill %1; wait",
        )
    },
    Job {
        part: Some("/tmp/job/pid"),
        ..Job::new(
            "vim_typed_into",
            &["tmux", "vim"],
            r#"
tmux -D -S socket -f /dev/null & until tmux -N -S socket new-session -d -x 100 -y 30 'echo $$ > pid; exec vim -N -n -u NONE text' 2> log; do sleep 0.1; done
shows() { until tmux -S socket capture-pane -p | grep -q "$1"; do sleep 0.05; done; }; shows '^~'
for i in $(seq $((N * 30))); do tmux -S socket send-keys "oline $i" Escape yyp C-a 'A again' Escape; shows "line $((i + 1)) again"; done
tmux -S socket send-keys :w Enter; shows written; cat text; tmux -S socket kill-server"#,
        )
    },
    Job {
        part: Some("redis-server"),
        ..Job::new(
            "redis",
            &["redis-server", "redis-cli"],
            r#"
redis-server --port 6399 --save '' --dir . --enable-debug-command yes > log & until redis-cli -p 6399 ping > /dev/null 2>&1; do sleep 0.1; done
for i in $(seq $((N * 300))); do
    redis-cli -p 6399 eval 'for i = 1, 2000 do redis.call("incrby", "k" .. i % 300, i * ARGV[1]) end return redis.call("get", "k7")' 0 $i
done
redis-cli -p 6399 save; redis-cli -p 6399 debug digest; redis-cli -p 6399 shutdown nosave; wait"#,
        )
    },
    Job {
        part: Some("tmux: server"),
        ..Job::new(
            "tmux",
            &["tmux"],
            r"
tmux -D -S socket -f /dev/null & until tmux -N -S socket new-session -d -x 100 -y 30 bash --norc 2> log; do sleep 0.1; done
for i in $(seq $((N * 15))); do tmux -S socket send-keys ' echo $((7 * '$i'))' Enter; sleep 0.1; done; sleep 0.5
tmux -S socket capture-pane -p -S -500 | grep -c '^[0-9]*$'; tmux -S socket capture-pane -p -S -500 | grep '^[1-9]'; tmux -S socket kill-server",
        )
    },
];

/// PostgreSQL may come home for `shmdt`, which it calls while shutting down.
const AT_SHUTDOWN: &[&str] = &["shmdt"];

const INITDB: &str =
    "PATH=$PATH:$(echo /usr/lib/postgresql/*/bin) initdb --no-sync -D data -U worker -A trust";

/// A pgbench script. Once the server is up, the files `server` and `backend` hold the PIDs to migrate.
const PGBENCH: &str = r#"
PATH=$PATH:$(echo /usr/lib/postgresql/*/bin); to='-h /tmp/job -U worker'
postgres -D data -k /tmp/job -c listen_addresses= -c autovacuum=off 2> log & until createdb $to t 2> /dev/null; do sleep 0.1; done
echo $! > server
psql $to -At t -c 'select pg_backend_pid()' -c 'select pg_sleep(1000)' > backend 2> /dev/null &
pgbench $to -q -i t 2> /dev/null
for i in $(seq $((N * 2))); do pgbench $to -n -c 3 -t 300 t 2>&1 | grep -E 'actually|failed'; done
psql $to -At t -c 'select (select sum(abalance) from pgbench_accounts) = (select sum(delta) from pgbench_history),
    (select count(*) from pgbench_history), (select sum(bbalance) from pgbench_branches) = (select sum(tbalance) from pgbench_tellers)'
kill -INT %1; wait"#;
