//! The messages between client and host. They may have different versions, so a kind never changes, and unknown ones are
//! skipped. Each is its kind in one byte, its length in two, and its content.

use std::io::{self, Read, Write};

use rustix::termios::Winsize;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Frame {
    /// The client's first message, with the rows and columns of the terminal if the program is to get one.
    Start(Option<[u16; 2]>),
    Resize([u16; 2]),
    /// Bytes for standard input. None mean its end.
    Input(Vec<u8>),
    Stdout(Vec<u8>),
    Stderr(Vec<u8>),
    /// The host's last message: the program has exited, and its output is complete.
    End,
}

impl Frame {
    pub(crate) fn send(&self, mut socket: impl Write) -> io::Result<()> {
        let size = |size: &[u16; 2]| size.map(u16::to_le_bytes).as_flattened().to_vec();
        let (kind, content) = match self {
            Frame::Start(terminal) => (b'S', terminal.as_ref().map(size).unwrap_or_default()),
            Frame::Resize(terminal) => (b'R', size(terminal)),
            Frame::Input(bytes) => (b'0', bytes.clone()),
            Frame::Stdout(bytes) => (b'1', bytes.clone()),
            Frame::Stderr(bytes) => (b'2', bytes.clone()),
            Frame::End => (b'E', Vec::new()),
        };
        let length = u16::try_from(content.len()).map_err(io::Error::other)?;
        socket.write_all(&[&[kind][..], &length.to_le_bytes(), &content].concat())
    }

    /// Reads the next frame. The end of the connection is an error.
    pub(crate) fn receive(mut socket: impl Read) -> io::Result<Frame> {
        loop {
            let mut header = [0; 3];
            socket.read_exact(&mut header)?;
            let mut content = vec![0; u16::from_le_bytes([header[1], header[2]]).into()];
            socket.read_exact(&mut content)?;
            let size = content.as_chunks().0.first_chunk().map(|size| size.map(u16::from_le_bytes));
            return Ok(match (header[0], size) {
                (b'S', size) => Frame::Start(size),
                (b'R', Some(size)) => Frame::Resize(size),
                (b'0', _) => Frame::Input(content),
                (b'1', _) => Frame::Stdout(content),
                (b'2', _) => Frame::Stderr(content),
                (b'E', _) => Frame::End,
                _ => continue,
            });
        }
    }
}

pub(crate) fn to_winsize([ws_row, ws_col]: [u16; 2]) -> Winsize {
    Winsize { ws_row, ws_col, ws_xpixel: 0, ws_ypixel: 0 }
}

/// Maximum size of the bytes in one frame.
pub(crate) const CHUNK_BYTES_MAX: usize = 32 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_keep_their_encoding_and_unknown_ones_are_skipped() {
        let frames = [
            Frame::Start(Some([24, 256])),
            Frame::Input(Vec::new()),
            Frame::Stderr(b"a".to_vec()),
            Frame::End,
        ];
        let mut bytes = b"?\x01\0x".to_vec();
        frames.iter().for_each(|frame| frame.send(&mut bytes).unwrap());
        assert_eq!(bytes, b"?\x01\0xS\x04\0\x18\0\0\x010\0\x002\x01\0aE\0\0");
        let mut rest = bytes.as_slice();
        assert_eq!(std::iter::from_fn(|| Frame::receive(&mut rest).ok()).collect::<Vec<_>>(), frames);
    }
}
