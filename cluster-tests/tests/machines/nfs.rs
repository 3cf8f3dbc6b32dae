//! A migrated program whose files are on NFS. Home is a client of its own kernel's server.

use std::io::Write;

use cluster_tests::lab::{Backend, Lab, Program, User};
use cluster_tests::support::{WAIT_TIMEOUT, call_counts, migrate, wait_for};

/// An `open` sees what the server has, and the server has everything after a `close`. Changes are made on the server,
/// so that the client's kernel reports no event.
pub(crate) fn close_to_open(home: Backend) {
    let lab = Lab::mixed(&[home, Backend::Namespaces]).unwrap();
    lab.start_cluster().unwrap();
    let node = lab.node(1);
    let shell = |script: &str| node.run(&["sh", "-ec", script]).unwrap().text();
    shell(SET_UP);
    assert_eq!(shell("stat -f -c %T /root-on-tmpfs/nfs"), "nfs");

    let run = Program::new(node.homing_path().unwrap()).user(User::Root);
    let run = run.args(&["run", "--cpu-baseline", "x86-64-v2", "--"]);
    let run = run.args(&["chroot", "--userspec=1000:1000", "/root-on-tmpfs", "perl", "-e", CLIENT]);
    let mut client = node.exec(&run).unwrap();
    let mut requests = client.stdin().unwrap();
    let mut request = |line: &str| {
        let start = client.output_so_far().len();
        writeln!(requests, "{line}").unwrap();
        let replied = client.wait_for_output(4 * WAIT_TIMEOUT, |output| output[start..].ends_with(b"\n"));
        assert!(replied.is_ok(), "{line}: {}", client.stderr_so_far());
        String::from_utf8_lossy(&client.output_so_far()[start..]).trim_end().to_owned()
    };
    assert_eq!(request("read"), "first");
    migrate(&lab, client.pid(), "n2");
    for round in 0..2 {
        // The content keeps its size.
        for (change, content) in
            [("1<>/export/file", "edit"), (">/export/new; mv /export/new /export/file", "move")]
        {
            assert_eq!(request("repeat"), "done");
            shell(&format!("printf {content}{round} {change}"));
            assert_eq!(request("read"), format!("{content}{round}"));
        }
        assert_eq!(request("write"), "done");
        assert_eq!(shell("wc -l </export/log; rm /export/log"), "100");
    }
    // The two programs have the same size, so only the change time distinguishes them.
    for (count, (program, status)) in [("true", "0"), ("false", "256")].into_iter().enumerate() {
        shell(&format!(
            "cd /export; cat /bin/{program} 1<>program; chmod 755 program; truncate -s 65537 program"
        ));
        wait_for("the program in the page store", || {
            assert_eq!(request("run"), status);
            let entries = lab.node(2).run(&["find", "/run/homing/wardens/pages", "-path", "*/1000/*-10001"]);
            entries.unwrap().text().lines().count() > count
        });
        assert_eq!(request("run"), status);
    }
    shell("rm /export/program");
    // A file that home held open would be renamed instead.
    assert_eq!(shell("rm /root-on-tmpfs/nfs/file; ls -A /export"), "");
    // This shows that the cache was in use. It needs round trips of less than 20 ms, and so an idle host.
    wait_for("answers about local files", || call_counts(&lab, client.pid()).0 > 0);
    drop(requests);
    assert_eq!(client.finish(WAIT_TIMEOUT).unwrap().code, 0);

    // With root squashing, `nobody` would own the CA key.
    shell("exportfs -i -o rw,fsid=0,root_squash,no_subtree_check 127.0.0.1:/export; exportfs -f");
    let refused = node.homing(&["backup", "create", "/root-on-tmpfs/nfs/backup"]).unwrap();
    assert_eq!((refused.code, shell("ls -A /export").as_str()), (6, ""), "{refused:?}");
}

/// The client gets another root, because home promises nothing below the machine's initial ramdisk.
const SET_UP: &str = "
    mkdir -p /export /root-on-tmpfs /var/lib/nfs/v4recovery
    mount -t tmpfs -o mode=755 root /root-on-tmpfs
    cd /root-on-tmpfs
    mkdir nfs usr dev
    mount --bind /usr usr
    mount --bind /dev dev
    ln -s usr/bin usr/lib usr/lib64 .
    mount -t tmpfs -o mode=777 export /export
    printf first >/export/file
    mount -t nfsd nfsd /proc/fs/nfsd
    touch /var/lib/nfs/etab
    exportfs -i -o rw,fsid=0,no_root_squash,no_subtree_check 127.0.0.1:/export
    rpc.mountd -N 3 </dev/null >/dev/null 2>&1
    rpc.nfsd -N 3 --grace-time 10 2
    mount.nfs4 127.0.0.1:/ /root-on-tmpfs/nfs";

/// `repeat` uses the file so often that the guest would serve a local one.
const CLIENT: &str = r#"
    sub content { open my $file, "<", "/nfs/file" or die $!; local $/; <$file> }
    $| = 1;
    while (<STDIN>) {
        if (/read/) { print content(), "\n"; next }
        if (/run/) { print system("/nfs/program"), "\n"; next }
        if (/repeat/) { for (1 .. 8) { -e "/missing" for 1 .. 20; -s "/nfs/file"; content() } }
        if (/write/) { open my $log, ">", "/nfs/log" or die $!; syswrite $log, "$_\n" for 1 .. 100; close $log or die $! }
        print "done\n";
    }"#;
