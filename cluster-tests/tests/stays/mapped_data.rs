//! A data file that workers map again and again crosses the network once, and a guest never shows its old content.

use std::fs;
use std::io::Write;
use std::os::unix::fs::chown;

use cluster_tests::lab::{Backend, Program, User, programs_dir};
use cluster_tests::support::{WAIT_TIMEOUT, cluster, migrate};
use machine::file_system::{Capability, FileSystem};

pub(crate) fn a_mapped_file_is_sent_once_for_each_content(backend: Backend) {
    let lab = cluster(backend, 2);
    let python = |script: &str, args: &[&str]| {
        Program::new("python3").args(&["-Sc", script]).args(args).user(User::Worker)
    };
    let change = |path: &str, how: &str| {
        let writer = lab.node(1).exec(&python(WRITER, &[path, how, &DATA_BYTES.to_string()])).unwrap();
        let output = writer.finish(WAIT_TIMEOUT).unwrap();
        assert_eq!(output.code, 0, "{output:?}");
        output.text().trim().to_owned()
    };
    let mut workers = [(); 3].map(|()| {
        let mut worker = lab.node(1).exec(&python(WORKER, &[])).unwrap();
        worker.wait_for_output(WAIT_TIMEOUT, |output| output == b"ready\n").unwrap();
        migrate(&lab, worker.pid(), "n2");
        (worker.stdin().unwrap(), worker)
    });
    let mut round = 0;
    // Gives all workers a task at once, and returns how often the file was sent for that, rounded.
    let mut copies_sent = |task: &str, checksum: &str| {
        round += 1;
        let before = lab.node(2).network_bytes().0;
        workers.iter_mut().for_each(|(stdin, _)| writeln!(stdin, "{round} {task}").unwrap());
        for (_, worker) in &workers {
            let (end, expected) = (format!(" {round}\n"), format!("\n{checksum} {round}\n"));
            let has_finished = |output: &[u8]| {
                let text = String::from_utf8_lossy(output);
                assert_eq!(
                    text.ends_with(&end),
                    text.ends_with(&expected),
                    "{task}: {text} lacks {checksum}"
                );
                text.ends_with(&end)
            };
            worker.wait_for_output(WAIT_TIMEOUT, has_finished).unwrap();
        }
        (lab.node(2).network_bytes().0 - before + DATA_BYTES / 2) / DATA_BYTES
    };
    // The first task also fetches code.
    copies_sent("map /dev/shm/first", &change("/dev/shm/first", "replace"));

    let (path, task) = ("/dev/shm/data", "map /dev/shm/data");
    for how in ["replace", "store", "read", "write", "truncate", "punch", "replace"] {
        let checksum = change(path, how);
        assert_eq!([copies_sent(task, &checksum), copies_sent(task, &checksum)], [1, 0], "{how}");
    }

    let on_disk = tempfile::NamedTempFile::new_in(programs_dir().unwrap()).unwrap().into_temp_path();
    chown(&on_disk, Some(User::Worker.id()), None).unwrap();
    let is_storable = FileSystem::of_file(fs::File::open(&on_disk).unwrap()).has(Capability::WatchedFiles);
    for fill in [1, 2] {
        fs::write(&on_disk, vec![fill; DATA_BYTES]).unwrap();
        let (task, checksum) =
            (format!("map {}", on_disk.display()), change(on_disk.to_str().unwrap(), "nothing"));
        let copies = [copies_sent(&task, &checksum), copies_sent(&task, &checksum)];
        assert!(copies == [1, 0] || !is_storable, "{copies:?}");
    }

    assert_eq!(copies_sent("keep /dev/shm/data", &change(path, "nothing")), 0);
    copies_sent("reread /dev/shm/data", &change(path, "store"));
}

/// A size that ends within a page.
const DATA_BYTES: usize = 4_000_001;

/// A script that prints the checksum of a mapped file for each task.
const WORKER: &str = r#"
import mmap, sys, zlib
print("ready", flush=True)
for line in sys.stdin:
    number, task, path = line.split()
    if task != "reread":
        with open(path, "rb") as file:
            mapped = mmap.mmap(file.fileno(), 0, mmap.MAP_SHARED, mmap.PROT_READ)
    checksum = zlib.crc32(mapped)
    if task == "map":
        mapped.close()
    print(checksum, number, flush=True)
"#;

/// A script that changes a file and prints its checksum. On tmpfs, a write to a mapped page that was read before changes no
/// timestamp.
const WRITER: &str = r#"
import mmap, os, sys, zlib
path, how, size = sys.argv[1], sys.argv[2], int(sys.argv[3])
if how == "replace":
    with open(path + ".new", "wb") as file:
        file.write(os.urandom(size))
    os.rename(path + ".new", path)
elif how == "truncate":
    os.truncate(path, size - 9000)
    os.truncate(path, size)
elif how != "nothing":
    fd = os.open(path, os.O_RDWR)
    mapped = mmap.mmap(fd, 0)
    first = mapped[0]
    if how == "store":
        mapped[0] = first ^ 1
    elif how == "read":
        open("/dev/urandom", "rb", 0).readinto(memoryview(mapped)[:64])
    elif how == "write":
        os.pwrite(fd, os.urandom(64), size // 2)
    elif how == "punch":
        mapped.madvise(mmap.MADV_REMOVE, 0, 4096)
print(zlib.crc32(open(path, "rb").read()))
"#;
