//! Finds the descriptors that a call passes in its control messages (unix(7), SCM_RIGHTS).

use machine::remote_addr::RemoteAddr;

use crate::syscall::marshal::PlacedCall;

/// Returns the descriptors that a call is about to pass. Its buffers are placed at address `slot`.
pub(super) fn in_call(nr: u32, placed: &PlacedCall, slot: RemoteAddr) -> Vec<u32> {
    let headers = match i64::from(nr) {
        libc::SYS_sendmsg => 1,
        libc::SYS_sendmmsg => placed.args[2] & u64::from(u32::MAX),
        _ => return Vec::new(),
    };
    let buffers = CallBuffers { bytes: &placed.bytes, slot };
    (0..headers)
        .map_while(|index| buffers.control_of(RemoteAddr::new(placed.args[1]) + index * MMSGHDR_BYTES))
        .flat_map(parse_scm_rights)
        .collect()
}

struct CallBuffers<'a> {
    bytes: &'a [u8],
    slot: RemoteAddr,
}

impl<'a> CallBuffers<'a> {
    fn part(&self, address: RemoteAddr, length: u64) -> Option<&'a [u8]> {
        let start = usize::try_from(address.offset_from(self.slot)?).ok()?;
        self.bytes.get(start..start.checked_add(usize::try_from(length).ok()?)?)
    }

    /// Returns the control messages of the `struct msghdr` at address `header`.
    fn control_of(&self, header: RemoteAddr) -> Option<&'a [u8]> {
        let word = |at| Some(u64::from_le_bytes(self.part(header + at, 8)?.try_into().ok()?));
        let (address, length) = (word(CONTROL_OFFSET)?, word(CONTROL_LENGTH_OFFSET)?);
        if length == 0 { Some(&[]) } else { self.part(RemoteAddr::new(address), length) }
    }
}

/// Returns the SCM_RIGHTS descriptors in a sequence of `struct cmsghdr`.
fn parse_scm_rights(mut control: &[u8]) -> Vec<u32> {
    let mut found = Vec::new();
    while let Some((header, _)) = control.split_first_chunk::<HEADER_BYTES>() {
        let read_i32 =
            |at: usize| i32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]);
        let length = usize::try_from(read_i32(0)).unwrap_or(0).clamp(HEADER_BYTES, control.len());
        if (read_i32(8), read_i32(12)) == (libc::SOL_SOCKET, libc::SCM_RIGHTS) {
            let numbers = control[HEADER_BYTES..length].as_chunks::<4>().0;
            found.extend(numbers.iter().map(|number| u32::from_le_bytes(*number)));
        }
        control = control.get(length.next_multiple_of(8)..).unwrap_or_default();
    }
    found
}

/// Size of `struct mmsghdr`.
const MMSGHDR_BYTES: u64 = 64;
/// Offsets of `msg_control` and `msg_controllen` in `struct msghdr`.
const CONTROL_OFFSET: u64 = 32;
const CONTROL_LENGTH_OFFSET: u64 = 40;
/// Size of `struct cmsghdr`.
const HEADER_BYTES: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptors_are_found_among_other_messages() {
        let message = |level: i32, kind: i32, data: &[u8]| {
            let mut bytes = (HEADER_BYTES as u64 + data.len() as u64).to_le_bytes().to_vec();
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
