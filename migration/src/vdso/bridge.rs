//! A program from a machine with another kernel: it keeps the vdso that it has looked up when it started, and each
//! function there leads on to this machine's one of the same name, or makes the system call.
//!
//! ```text
//!  where the program knows it            where the body has room for it
//!  home's [vvar]: zeros                  this kernel's [vvar]
//!  home's [vdso]: function ──▶ gate ──▶  this kernel's [vdso]
//!                 program ◀── gate ◀──
//! ```
//! All functions return by the gate, so a thread that must leave this kernel's code can be met there.
//!
//! The rest of home's code stays as it is. A thread that a signal has interrupted in it, and which returns to it here,
//! finds zeros in place of the clocks' data: there that means a clock which cannot be read without the kernel, which
//! is then asked.

use std::ops::Range;

use super::image::Image;

/// Home's vdso as the program finds it here.
#[derive(Debug)]
pub(super) struct Bridge {
    pub(super) code: Vec<u8>,
    /// Where this kernel's functions return to.
    pub(super) way_out: Option<usize>,
    /// Where functions begin otherwise than at home.
    pub(super) entries: Vec<Range<usize>>,
}

impl Bridge {
    /// Where this kernel's own vdso lies at `own_at`.
    #[must_use]
    pub(super) fn new(home: &Image, own: &Image, own_at: u64) -> Bridge {
        let functions = own.functions();
        let mut code = home.bytes().to_vec();
        // Behind the code of all kernels there is room up to the end of the page.
        let gate =
            code.len().checked_sub(GATE.len()).filter(|gate| code[*gate..].iter().all(|byte| *byte == 0));
        if let Some(gate) = gate {
            code[gate..].copy_from_slice(&GATE);
        }
        let mut entries = Vec::new();
        for (name, place) in home.functions() {
            let target = functions.get(name).filter(|_| name != GETRANDOM).zip(gate);
            let entry = match target {
                Some((target, gate)) => lead_on(own_at + target.start as u64, place.start, gate),
                None => call(name),
            };
            // The functions of all kernels are longer.
            let entry_place = place.start..place.start + entry.len();
            if entry_place.end <= place.end {
                code[entry_place.clone()].copy_from_slice(&entry);
                entries.push(entry_place);
            }
        }
        Bridge { code, way_out: gate.map(|gate| gate + BEHIND_CALL), entries }
    }
}

/// Calls what `r11` says, on a stack that is aligned as for any call: `sub rsp, 8; call r11; add rsp, 8; ret`.
const GATE: [u8; 12] = [0x48, 0x83, 0xec, 8, 0x41, 0xff, 0xd3, 0x48, 0x83, 0xc4, 8, 0xc3];
const BEHIND_CALL: usize = 7;

/// `mov r11, to; jmp gate`, of which the first byte is at `from`. No function gets an argument in `r11`, or has to keep it.
fn lead_on(to: u64, from: usize, gate: usize) -> Vec<u8> {
    const BYTES: usize = 15;
    let distance = u32::try_from(gate.wrapping_sub(from + BYTES)).unwrap_or_default().to_le_bytes();
    [&[0x49, 0xbb][..], &to.to_le_bytes(), &[0xe9], &distance].concat()
}

/// The system call of the same name; an unknown function is not there.
fn call(name: &str) -> Vec<u8> {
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
    let check: &[u8] = if name == GETRANDOM { &REFUSE_QUERY } else { &[] };
    [&[0xb8][..], &number, &[0x0f, 0x05], check, &[0xc3]].concat() // mov eax, number; syscall; ...; ret
}

/// `cmp r8, -1; jne +7; mov rax, -EINVAL`. With ~0 as its fifth argument `getrandom` is asked how to allocate its state. The system
/// call returns 0 for that and fills in nothing; after an error the C library does without the vdso.
const REFUSE_QUERY: [u8; 13] = [0x49, 0x83, 0xf8, 0xff, 0x75, 7, 0x48, 0xc7, 0xc0, 0xea, 0xff, 0xff, 0xff];

/// It keeps a state in the program's memory, whose form belongs to one kernel.
const GETRANDOM: &str = "getrandom";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_function_leads_on_or_calls_the_kernel() {
        let own = Image::own();
        let bridge = Bridge::new(own, own, 0x7000_0000_0000);
        let functions = own.functions();
        let clock = functions["clock_gettime"].clone();
        let target = 0x7000_0000_0000 + clock.start as u64;
        assert_eq!(&bridge.code[clock.start + 2..clock.start + 10], target.to_le_bytes());
        let distance = u32::from_le_bytes(*bridge.code[clock.start + 11..].first_chunk().unwrap());
        let gate = clock.start + 15 + distance as usize;
        assert_eq!(&bridge.code[gate..gate + GATE.len()], GATE);
        assert_eq!(bridge.way_out, Some(gate + BEHIND_CALL));
        assert_eq!((bridge.code.len(), bridge.entries.len()), (own.bytes().len(), functions.len()));
        let alone = Bridge::new(own, &Image::default(), 0).code;
        assert!(alone[functions["time"].clone()].starts_with(&[0xb8, 201, 0, 0, 0, 0x0f, 0x05, 0xc3]));
    }

    #[test]
    fn getrandom_gives_bytes_and_refuses_the_query_for_its_state() {
        let bytes: Vec<String> = call(GETRANDOM).iter().map(u8::to_string).collect();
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
