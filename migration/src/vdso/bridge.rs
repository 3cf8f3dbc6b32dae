//! The vDSO bridge for a program whose home runs a different kernel. The program keeps the vDSO addresses that it
//! resolved at startup, and each function there is patched to jump to this kernel's function of the same name, or to
//! make the system call.
//!
//! ```text
//! program ──▶ patched function in home's [vdso] ──▶ gate ──▶ this kernel's [vdso]
//! program ◀──────────────────────────────────────── gate ◀── this kernel's [vdso]
//! ```
//! The *gate* is a small trampoline at the end of home's vDSO. All functions return through it, so a thread that must
//! leave this kernel's vDSO can be stopped there. Home's `[vvar]` holds only zeros.
//!
//! The rest of home's vDSO code is unchanged. A thread that was interrupted there by a signal and returns to it on this
//! node reads zeros as clock data. The vDSO takes that for a clock that user space cannot read, and falls back to the
//! system call.

use std::ops::Range;

use super::image::Image;

/// A copy of home's vDSO whose functions are patched to jump to those of this kernel's vDSO.
#[derive(Debug)]
pub(super) struct PatchedVdso {
    pub(super) code: Vec<u8>,
    /// Offset in the patched vDSO to which this kernel's vDSO functions return.
    pub(super) return_offset: Option<usize>,
    /// The byte ranges of the patched function entry points.
    pub(super) entries: Vec<Range<usize>>,
}

impl PatchedVdso {
    /// Patches `home` to forward to `own`, this kernel's vDSO, which is mapped at `own_at`.
    #[must_use]
    pub(super) fn new(home: &Image, own: &Image, own_at: u64) -> PatchedVdso {
        let functions = own.functions();
        let mut code = home.bytes().to_vec();
        // On all known kernels there is zero padding between the code and the end of the page.
        let is_padding = |start: &usize| code[*start..].iter().all(|byte| *byte == 0);
        let gate = code.len().checked_sub(TRAMPOLINE.len()).filter(is_padding);
        if let Some(gate) = gate {
            code[gate..].copy_from_slice(&TRAMPOLINE);
        }
        let mut entries = Vec::new();
        for (name, code_range) in home.functions() {
            let target = functions.get(name).filter(|_| name != GETRANDOM).zip(gate);
            let entry = match target {
                Some((target, gate)) => encode_jump(own_at + target.start as u64, code_range.start, gate),
                None => encode_syscall(name),
            };
            // On all known kernels the functions are longer than the patch.
            let entry_range = code_range.start..code_range.start + entry.len();
            if entry_range.end <= code_range.end {
                code[entry_range.clone()].copy_from_slice(&entry);
                entries.push(entry_range);
            }
        }
        PatchedVdso { code, return_offset: gate.map(|gate| gate + TRAMPOLINE_RETURN_OFFSET), entries }
    }
}

/// Calls the address in `r11` with a correctly aligned stack: `sub rsp, 8; call r11; add rsp, 8; ret`.
const TRAMPOLINE: [u8; 12] = [0x48, 0x83, 0xec, 8, 0x41, 0xff, 0xd3, 0x48, 0x83, 0xc4, 8, 0xc3];
const TRAMPOLINE_RETURN_OFFSET: usize = 7;

/// Encodes `mov r11, to; jmp gate` for offset `from` in the patched vDSO; `gate` is the offset of the trampoline that
/// calls `r11`. The ABI neither passes arguments in `r11` nor preserves it.
fn encode_jump(to: u64, from: usize, gate: usize) -> Vec<u8> {
    const JUMP_BYTES: usize = 15;
    let distance = u32::try_from(gate.wrapping_sub(from + JUMP_BYTES)).unwrap_or_default().to_le_bytes();
    [&[0x49, 0xbb][..], &to.to_le_bytes(), &[0xe9], &distance].concat()
}

/// Encodes a function that makes the system call `name`, or returns -ENOSYS if the name is unknown.
fn encode_syscall(name: &str) -> Vec<u8> {
    let number = match name {
        "clock_gettime" => libc::SYS_clock_gettime,
        "clock_getres" => libc::SYS_clock_getres,
        "gettimeofday" => libc::SYS_gettimeofday,
        "time" => libc::SYS_time,
        "getcpu" => libc::SYS_getcpu,
        GETRANDOM => libc::SYS_getrandom,
        _ => {
            let missing = (-i64::from(libc::ENOSYS)).to_le_bytes();
            return [&[0x48, 0xb8][..], &missing, &[0xc3]].concat(); // mov rax, -ENOSYS; ret
        }
    };
    let number = u32::try_from(number).unwrap_or(u32::MAX).to_le_bytes();
    let check: &[u8] = if name == GETRANDOM { &GETRANDOM_QUERY_REJECT_CODE } else { &[] };
    [&[0xb8][..], &number, &[0x0f, 0x05], check, &[0xc3]].concat() // mov eax, number; syscall; ...; ret
}

/// `cmp r8, -1; jne +7; mov rax, -EINVAL`. A fifth argument of ~0 asks the vDSO's `getrandom` how to allocate its
/// state. The system call would return 0 and fill in nothing, whereas an error makes the C library stop using the vDSO
/// for it.
const GETRANDOM_QUERY_REJECT_CODE: [u8; 13] =
    [0x49, 0x83, 0xf8, 0xff, 0x75, 7, 0x48, 0xc7, 0xc0, 0xea, 0xff, 0xff, 0xff];

/// The vDSO function that is never redirected to this kernel's vDSO, because it keeps kernel-specific state in the
/// program's memory.
const GETRANDOM: &str = "getrandom";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_function_is_forwarded_or_makes_the_system_call() {
        let own = Image::local();
        let bridge = PatchedVdso::new(own, own, 0x7000_0000_0000);
        let functions = own.functions();
        let clock = functions["clock_gettime"].clone();
        let target = 0x7000_0000_0000 + clock.start as u64;
        assert_eq!(&bridge.code[clock.start + 2..clock.start + 10], target.to_le_bytes());
        let distance = u32::from_le_bytes(*bridge.code[clock.start + 11..].first_chunk().unwrap());
        let gate = clock.start + 15 + distance as usize;
        assert_eq!(&bridge.code[gate..gate + TRAMPOLINE.len()], TRAMPOLINE);
        assert_eq!(bridge.return_offset, Some(gate + TRAMPOLINE_RETURN_OFFSET));
        assert_eq!((bridge.code.len(), bridge.entries.len()), (own.bytes().len(), functions.len()));
        let without_local_vdso = PatchedVdso::new(own, &Image::default(), 0).code;
        assert!(
            without_local_vdso[functions["time"].clone()]
                .starts_with(&[0xb8, 201, 0, 0, 0, 0x0f, 0x05, 0xc3])
        );
    }

    #[test]
    fn getrandom_gives_bytes_and_refuses_the_query_for_its_state() {
        let bytes: Vec<String> = encode_syscall(GETRANDOM).iter().map(u8::to_string).collect();
        let source = format!(
            r#"asm("entry: .byte {}");
            long entry(void *, long, long, void *, long);
            int main(void) {{ char b[64]; return entry(0, 0, 0, b, -1) != -22 || entry(b, 8, 0, b + 8, 56) != 8; }}"#,
            bytes.join(",")
        );
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("entry.c"), source).unwrap();
        let mut shell = std::process::Command::new("sh");
        assert!(
            shell.args(["-c", "cc entry.c && ./a.out"]).current_dir(&directory).status().unwrap().success()
        );
    }
}
