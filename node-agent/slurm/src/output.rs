//! Writes a command's output as it is produced. A reader that has closed the pipe is no error.

use std::io::{self, BufWriter, ErrorKind, Stdout, Write};

use machine::exit::{Failure, OrFail};

/// Buffered standard output, for text whose values are escaped already.
pub(crate) struct Output {
    writer: BufWriter<Stdout>,
    is_closed: bool,
}

impl Output {
    pub(crate) fn new() -> Output {
        Output { writer: BufWriter::new(io::stdout()), is_closed: false }
    }

    /// Returns whether the reader has gone, so that no more rows need to be fetched.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// Writes and flushes texts, of which only one exists at a time.
    pub(crate) fn print_all(&mut self, texts: impl IntoIterator<Item = String>) -> Result<(), Failure> {
        self.print_with(|writer| texts.into_iter().try_for_each(|text| writer.write_all(text.as_bytes())))
    }

    /// Flushes what `write` writes.
    pub(crate) fn print_with(
        &mut self,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<(), Failure> {
        match write(&mut self.writer).and_then(|()| self.writer.flush()) {
            Err(error) if error.kind() == ErrorKind::BrokenPipe => self.is_closed = true,
            written => written.or_fail("cannot write to standard output")?,
        }
        Ok(())
    }
}

/// Prints a short text.
pub(crate) fn print(text: &str) -> Result<(), Failure> {
    Output::new().print_with(|writer| writer.write_all(text.as_bytes()))
}
