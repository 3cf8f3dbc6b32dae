//! Which bytes form a block. The samples are from Debian 12's glibc and Python.

use std::ops::Range;

use super::bytes;
use crate::block::BRANCHES_MAX;
use crate::{Block, CODE_BYTES_MAX, NotAdmitted};

const SHARED: Range<u64> = 0x1000..0x3000;
/// The value of all registers.
const POINTER: u64 = 0x1800;

pub(super) const SEM_POST: &str = "8b7708 488b07 3dffffff7f 7433 488d5001 f0480fb117 75ee 48c1e820 741b";
pub(super) const SEM_TRYWAIT: &str = "488b07 85c0 7411 488d50ff f0480fb117 75f1 31c0 c3";

fn decode_with(hex: &str, general: &[u64; 16]) -> Result<Block, NotAdmitted> {
    Block::decode(&bytes(hex), general, |range| SHARED.start <= range.start && range.end <= SHARED.end)
}

fn decode(hex: &str) -> Result<Block, NotAdmitted> {
    decode_with(hex, &[POINTER; 16])
}

fn code_len(hex: &str) -> usize {
    decode(hex).expect(hex).code_len()
}

fn exits(hex: &str) -> Vec<i64> {
    let translation = decode(hex).expect(hex).translate();
    (0..).map_while(|rsp| translation.exit_rip_offset(rsp)).collect()
}

#[test]
fn a_semaphore_operation_is_one_block_that_ends_with_its_cmpxchg() {
    assert_eq!(exits(SEM_POST), [0x40, 0x16]);
    assert_eq!(exits(SEM_TRYWAIT), [0x18, 0x10]);
    let post = decode(SEM_POST).unwrap();
    assert_eq!((post.first_address(), post.uses_vector_registers()), (POINTER + 8, false));
}

#[test]
fn a_branch_leaves_the_block_even_if_its_target_is_inside() {
    // lock dec [rdi]; jne back to the start; je to the next instruction; cmp [rdi], 0
    assert_eq!(exits("f0ff0f 75fb 7400 833f00"), [0, 7, 10]);
    assert_eq!(exits("8b07 0f8400000080 8b07"), [8 - (1 << 31), 10]);
}

#[test]
fn a_fault_is_attributed_to_the_instruction_of_the_program() {
    let translation = decode(SEM_TRYWAIT).unwrap().translate();
    let origins: Vec<_> = (0..=translation.code().len())
        .filter_map(|at| Some((at, translation.fault_rip_offset(at)?)))
        .collect();
    assert_eq!(origins, [(0, 0), (3, 3), (5, 5), (10, 5), (16, 7), (20, 11), (25, 16)]);
}

#[test]
fn the_accesses_of_glibc_and_python_are_admitted() {
    let integer = [
        "f00fb117",         // lock cmpxchg [rdi], edx
        "f0480fc107",       // lock xadd [rdi], rax
        "f0480107",         // lock add [rdi], rax
        "f0832f01",         // lock sub dword [rdi], 1
        "f0830f02",         // lock or dword [rdi], 2
        "f08327fb",         // lock and dword [rdi], -5
        "f0ff0f",           // lock dec dword [rdi]
        "f00fba2f05",       // lock bts dword [rdi], 5
        "8707",             // xchg [rdi], eax
        "836f0c01",         // sub dword [rdi + 12], 1
        "f6471080",         // test byte [rdi + 16], 128
        "0fbf4714",         // movsx eax, word [rdi + 20]
        "66014714",         // add [rdi + 20], ax
        "48c7471800000000", // mov qword [rdi + 24], 0
        "f77708",           // div dword [rdi + 8]
        "486307",           // movsxd rax, [rdi]
        "0fb60407",         // movzx eax, byte [rdi + rax]
    ];
    let vector = [
        "0f1107",     // movups [rdi], xmm0
        "f30f6f07",   // movdqu xmm0, [rdi]
        "660fd607",   // movq [rdi], xmm0
        "f20f1007",   // movsd xmm0, [rdi]
        "f20f1107",   // movsd [rdi], xmm0
        "f30f5a07",   // cvtss2sd xmm0, [rdi]
        "f2480f2c07", // cvttsd2si rax, [rdi], which needs only mxcsr
    ];
    let mut general = [POINTER; 16];
    general[0] = 8;
    for (samples, is_vector) in [(&integer[..], false), (&vector[..], true)] {
        for hex in samples {
            let block = decode_with(hex, &general).expect(hex);
            assert_eq!(
                (block.code_len(), block.uses_vector_registers()),
                (bytes(hex).len(), is_vector),
                "{hex}"
            );
        }
    }
}

#[test]
fn a_refusal_names_the_instruction() {
    for (hex, reason) in [
        ("f3a4", "`rep movsb` on shared memory"),
        ("a5", "`movsd` on shared memory"),
        ("dd07", "`fld` on shared memory"),
        ("ff17", "`call` on shared memory"),
        ("f30fbc07", "`tzcnt` on shared memory"),
        ("c5fe6f07", "an AVX instruction on shared memory"),
        ("62e1fe286f07", "an AVX instruction on shared memory"),
        ("", "an unknown instruction on shared memory"),
        ("488b", "an unknown instruction on shared memory"),
        ("0fab07", "an unsupported form of `bts` on shared memory"),
        ("8b0407", "`mov` with an operand that is not wholly in shared memory"),
        ("488d07", "`lea` with an operand that is not wholly in shared memory"),
    ] {
        assert_eq!(decode(hex).unwrap_err().to_string(), reason);
    }
}

#[test]
fn unsafe_and_ambiguous_forms_neither_start_nor_continue_a_block() {
    for hex in [
        "648b07",         // mov eax, fs:[rdi]
        "3e8b07",         // mov eax, ds:[rdi]
        "678b07",         // mov eax, [edi]
        "8b0500180000",   // mov eax, [rip + 0x1800]
        "488d0500000000", // lea rax, [rip]
        "8b0424",         // mov eax, [rsp]
        "488d0424",       // lea rax, [rsp]
        "488927",         // mov [rdi], rsp
        "408a27",         // mov spl, [rdi]
        "31e4",           // xor esp, esp
        "4894",           // xchg rsp, rax
        "8e1f",           // mov ds, [rdi]
        "8c1f",           // mov [rdi], ds
        "0f20c0",         // mov rax, cr0
        "0f6f07",         // movq mm0, [rdi]
        "0fae17",         // ldmxcsr [rdi]
        "ff37",           // push [rdi]
        "fd",             // std
        "0f05",           // syscall
        "eb00",           // jmp
        "e300",           // jrcxz
        "667400",         // je with an operand size prefix
        "660f8400000000", // the same, whose length differs between Intel and AMD
        "666307",         // movsxd ax, [rdi]
        "f38907",         // xrelease mov [rdi], eax
        "f2f00107",       // xacquire lock add [rdi], eax
        "f08907",         // lock mov [rdi], eax
        "f3f20f1007",     // movsd with conflicting prefixes
        "66f20f1007",     // the same
        "48668b07",       // a REX prefix before another prefix
        "f34190",         // pause or xchg r8d, eax
    ] {
        assert!(decode(hex).is_err(), "{hex}");
        assert_eq!(code_len(&format!("803f00 {hex} 803f00")), 3, "{hex}");
    }
}

#[test]
fn a_block_ends_before_an_address_that_it_may_have_changed() {
    for (writes, reads) in [
        ("488b3f", "8b07"),           // mov rdi, [rdi]
        ("8a27", "8b00"),             // mov ah, [rdi]
        ("0f4437", "8b06"),           // cmove esi, [rdi]
        ("0fb10f", "8b00"),           // cmpxchg [rdi], ecx writes eax
        ("f727", "8b02"),             // mul dword [rdi] writes edx
        ("0fc10f", "8b040d00000000"), // xadd [rdi], ecx, then ecx as an index
    ] {
        assert_eq!(code_len(reads), bytes(reads).len());
        assert_eq!(code_len(&format!("{writes} {reads}")), bytes(writes).len(), "{writes}");
    }
    // Only an instruction after the last access uses a vector register.
    assert!(!decode("8b07 660fefc0").unwrap().uses_vector_registers());
}

#[test]
fn an_operand_must_be_wholly_shared_and_must_not_wrap_around() {
    assert!(decode_with("488b07", &[SHARED.end - 8; 16]).is_ok());
    assert!(decode_with("488b07", &[SHARED.end - 7; 16]).is_err());
    assert!(decode_with("488b07", &[SHARED.start - 1; 16]).is_err());
    assert!(Block::decode(&bytes("488b07"), &[u64::MAX - 3; 16], |_| true).is_err());
    // The second operand is at twice the pointer.
    assert_eq!(code_len("8b0f 8b0407 8b0f"), 2);
}

#[test]
fn a_block_is_limited_in_bytes_and_branches() {
    assert_eq!(code_len(&"8b07".repeat(100)), CODE_BYTES_MAX);
    assert_eq!(exits(&"8b07 7400".repeat(100)).len(), BRANCHES_MAX + 1);
}
