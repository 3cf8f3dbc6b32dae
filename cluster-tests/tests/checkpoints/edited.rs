//! A user changes the description in a checkpoint, and makes its digests match again.

use cluster_tests::lab::{ProgramOutput, User};
use twox_hash::XxHash3_64;

use super::assert_fails_as;
use super::commands::stop;
use crate::workers::observe::wait_timeout;
use crate::workers::shell::{NO_BALANCING, Shell, cluster};

pub(super) fn gives_nothing() {
    let lab = cluster(1, NO_BALANCING);
    let (shell, home) = (Shell::new(&lab, "edited"), lab.node(1));
    // The files of root have the same content as the user's, so only their permissions can protect them.
    home.run(&["sh", "-c", "cd /home/worker/edited; umask 77; printf text >root-in; umask 22; : >root-out"])
        .unwrap();
    shell.write("user-in", "text");
    let script = "idle waiting 1; cat; echo written >&3; grep -E '^(Uid|Gid|CapPrm|CapEff)' /proc/$$/status";
    shell.write("script", script);
    let original = shell.start("sh script <user-in 3>user-out");
    let (pid, worker) = (original.pid(), shell.pid("waiting"));
    stop(&shell, original, "saved");
    shell.stop();
    // Without its list of owners and modes, a restore relies on the kernel's permissions alone.
    let saved = edited(&home.read_file("/home/worker/edited/saved").unwrap(), b"owners", b"unused");
    let restore = |old: &[u8], new: &[u8]| -> ProgramOutput {
        home.write_file("/home/worker/edited/edited", &edited(&saved, old, new)).unwrap();
        home.run(&["chmod", "644", "/home/worker/edited/edited"]).unwrap();
        shell.start_as(User::Worker, "homing restore --truncate edited").finish(wait_timeout()).unwrap()
    };
    let unchanged = restore(b"user-in", b"user-in");
    assert!(unchanged.code == 0 && unchanged.text().contains("CapPrm:\t0000000000000000"), "{unchanged:?}");

    let refusals: [(&[u8], &[u8], &str); 5] = [
        (b"user-in", b"root-in", "Permission denied"),
        (b"user-out", b"root-out", "Permission denied"),
        (&field("uid", User::Worker.id()), &field("uid", 0), "a program of root"),
        (&field("uid", User::Worker.id()), &field("uid", User::Colleague.id()), "a program of"),
        (&field("pid", worker), &field("pid", 1), "damaged"),
    ];
    for (old, new, reason) in refusals {
        let refused = restore(old, new);
        assert!(
            refused.code == 125 && String::from_utf8_lossy(&refused.stderr).contains(reason),
            "{reason}: {refused:?}"
        );
    }
    assert_eq!(shell.read("root-out"), "");

    // With the agent's PID, the shell gets a namespace in which that number means nothing else.
    let agent: u32 = home.run(&["pgrep", "-of", " agent "]).unwrap().text().parse().unwrap();
    let isolated = restore(&field("id", pid)[1..], &field("id", agent)[1..]);
    assert!(String::from_utf8_lossy(&isolated.stderr).contains("PID namespace of its own"), "{isolated:?}");
    assert!(home.run(&["cat", &format!("/proc/{agent}/cmdline")]).unwrap().text().contains("agent"));
}

/// Each byte of the list is an empty string, which takes 24 bytes once it is decoded.
pub(super) fn expands() {
    let lab = cluster(1, NO_BALANCING);
    let shell = Shell::new(&lab, "expands");
    let original = shell.start("idle program 1");
    shell.pid("program");
    stop(&shell, original, "saved");
    let (saved, count) = (lab.node(1).read_file("/home/worker/expands/saved").unwrap(), 48_u32 << 20);
    let list =
        [&b"\x81\xa3cpu\x81\xa5flags\xdd"[..], &count.to_be_bytes(), &vec![0xa0; count as usize]].concat();
    lab.node(1).write_file("/home/worker/expands/saved", &with_description(&saved, &list)).unwrap();
    let line = "prlimit --as=500000000 homing checkpoint --show saved";
    assert_fails_as(User::Root, &shell, line, 1, "too many values");
}

/// Encodes a named field with a number, as MessagePack does.
fn field(name: &str, number: u32) -> Vec<u8> {
    let value = match number {
        0..0x80 => number.to_be_bytes()[3..].to_vec(),
        0x80..0x100 => [&[0xcc], &number.to_be_bytes()[3..]].concat(),
        _ => [&[0xcd], &u16::try_from(number).unwrap().to_be_bytes()[..]].concat(),
    };
    [&[0xa0 + u8::try_from(name.len()).unwrap()], name.as_bytes(), &value].concat()
}

/// Replaces each `old` in the description.
fn edited(file: &[u8], old: &[u8], new: &[u8]) -> Vec<u8> {
    let (mut rest, mut description) = (&file[description_offset(file)..], Vec::new());
    while let Some(at) = rest.windows(old.len()).position(|window| window == old) {
        description.extend([&rest[..at], new].concat());
        rest = &rest[at + old.len()..];
    }
    assert!(!description.is_empty(), "{old:?} does not occur");
    description.extend(rest);
    with_description(file, &description)
}

fn description_offset(file: &[u8]) -> usize {
    HEADER_BYTES + usize::from_le_bytes(file.as_chunks().0[2])
}

fn with_description(file: &[u8], description: &[u8]) -> Vec<u8> {
    let (mut header, offset) = (file[..HEADER_BYTES].as_chunks::<8>().0.to_vec(), description_offset(file));
    header[3] = description.len().to_le_bytes();
    header[4] = (XxHash3_64::oneshot(description) ^ offset as u64).to_le_bytes();
    header[511] = XxHash3_64::oneshot(header[..511].as_flattened()).to_le_bytes();
    [header.as_flattened(), &file[HEADER_BYTES..offset], description].concat()
}

const HEADER_BYTES: usize = 4096;
