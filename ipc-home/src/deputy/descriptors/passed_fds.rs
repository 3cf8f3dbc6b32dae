//! Finds the descriptors that a call passes in its control messages (unix(7), SCM_RIGHTS).

use machine::remote_addr::RemoteAddr;

use crate::syscall::marshal::RelocatedCall;

/// Returns the descriptors that a call is about to pass. Its buffers are placed at address `slot`.
pub(super) fn descriptors_passed_by(nr: u32, placed: &RelocatedCall, slot: RemoteAddr) -> Vec<u32> {
    let headers = match i64::from(nr) {
        libc::SYS_sendmsg => 1,
        libc::SYS_sendmmsg => placed.args[2] & u64::from(u32::MAX),
        _ => return Vec::new(),
    };
    // The guest chooses the address of the headers.
    let header = |index| RemoteAddr::new(placed.args[1]).checked_add(index * MMSGHDR_BYTES);
    let control_of = |index| control_messages(header(index)?, &placed.input, slot);
    (0..headers).map_while(control_of).flat_map(parse_scm_rights).collect()
}

/// Returns the control messages of the `struct msghdr` at address `header`, if both lie in the call's `buffers`, which
/// are at address `slot`.
fn control_messages(header: RemoteAddr, buffers: &[u8], slot: RemoteAddr) -> Option<&[u8]> {
    let bytes_from = |address: RemoteAddr| buffers.get(usize::try_from(address.offset_from(slot)?).ok()?..);
    let word = |at| Some(u64::from_le_bytes(*bytes_from(header.checked_add(at)?)?.first_chunk()?));
    let (address, length) = (word(MSG_CONTROL_OFFSET)?, usize::try_from(word(MSG_CONTROLLEN_OFFSET)?).ok()?);
    if length == 0 { Some(&[]) } else { bytes_from(RemoteAddr::new(address))?.get(..length) }
}

/// Returns the SCM_RIGHTS descriptors in a sequence of `struct cmsghdr`.
fn parse_scm_rights(mut control: &[u8]) -> Vec<u32> {
    let mut found = Vec::new();
    while let Some((header, _)) = control.split_first_chunk::<CMSGHDR_BYTES>() {
        let read_i32 =
            |at: usize| i32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]);
        let length = usize::try_from(read_i32(0)).unwrap_or(0).clamp(CMSGHDR_BYTES, control.len());
        if (read_i32(8), read_i32(12)) == (libc::SOL_SOCKET, libc::SCM_RIGHTS) {
            let numbers = control[CMSGHDR_BYTES..length].as_chunks::<4>().0;
            found.extend(numbers.iter().map(|number| u32::from_le_bytes(*number)));
        }
        control = control.get(length.next_multiple_of(8)..).unwrap_or_default();
    }
    found
}

/// Size of `struct mmsghdr`.
const MMSGHDR_BYTES: u64 = 64;
/// Offsets of `msg_control` and `msg_controllen` in `struct msghdr`.
const MSG_CONTROL_OFFSET: u64 = 32;
const MSG_CONTROLLEN_OFFSET: u64 = 40;
/// Size of `struct cmsghdr`.
const CMSGHDR_BYTES: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_at_the_end_of_the_address_space_has_no_control_messages() {
        let slot = RemoteAddr::new(0x1000);
        assert_eq!(control_messages(slot, &[0; 64], slot), Some(&[][..]));
        assert_eq!(control_messages(RemoteAddr::new(u64::MAX - 8), &[0; 64], slot), None);
    }

    #[test]
    fn descriptors_are_found_among_other_messages() {
        let message = |level: i32, kind: i32, data: &[u8]| {
            let mut bytes = (CMSGHDR_BYTES as u64 + data.len() as u64).to_le_bytes().to_vec();
            bytes.extend([level, kind].map(i32::to_le_bytes).concat());
            bytes.extend(data);
            bytes.resize(bytes.len().next_multiple_of(8), 0);
            bytes
        };
        let credentials = message(libc::SOL_SOCKET, libc::SCM_CREDENTIALS, &[1; 12]);
        let numbers = message(libc::SOL_SOCKET, libc::SCM_RIGHTS, &[5, 0, 0, 0, 7, 1, 0, 0, 9, 0, 0, 0]);
        assert_eq!(parse_scm_rights(&[credentials.clone(), numbers, credentials].concat()), [5, 263, 9]);
        assert_eq!(parse_scm_rights(&[0; 7]), [0; 0]);
        assert_eq!(parse_scm_rights(&[0; 64]), [0; 0]);
    }
}
