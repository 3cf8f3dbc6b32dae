//! Writes frames to a terminal: only the changed cells, and each frame as one synchronized update.

use std::io::{self, Write};

use ratatui::backend::{Backend, ClearType, CrosstermBackend};
use ratatui::buffer::Buffer;
use ratatui::crossterm::queue;
use ratatui::crossterm::terminal::{BeginSynchronizedUpdate, EndSynchronizedUpdate};
use ratatui::layout::Rect;

/// A terminal writer that remembers the last frame.
#[derive(Debug)]
pub struct Screen<W> {
    out: W,
    /// The terminal's current contents; `None` if unknown.
    last_frame: Option<Buffer>,
}

impl<W: Write> Screen<W> {
    /// Creates a screen with unknown contents, so that the first frame is drawn in full.
    pub fn new(out: W) -> Screen<W> {
        Screen { out, last_frame: None }
    }

    /// Displays what `draw` renders into a buffer of the given size. Returns the number of bytes written, which is 0 if
    /// nothing changed.
    ///
    /// A frame is composed in memory and written at once, so a panic or an error while drawing leaves no
    /// synchronized update open.
    ///
    /// # Errors
    ///
    /// Fails if the terminal cannot be written to; the next frame is then drawn in full.
    pub fn show(&mut self, width: u16, height: u16, draw: impl FnOnce(&mut Buffer)) -> io::Result<usize> {
        let area = Rect::new(0, 0, width, height);
        let mut next_frame = Buffer::empty(area);
        draw(&mut next_frame);
        let previous = self.last_frame.take().filter(|shown| shown.area == area);
        let mut bytes = Vec::new();
        queue!(bytes, BeginSynchronizedUpdate)?;
        let mut backend = CrosstermBackend::new(&mut bytes);
        if previous.is_none() {
            backend.clear_region(ClearType::All)?;
        }
        let is_known = previous.is_some();
        let before = previous.unwrap_or_else(|| Buffer::empty(area));
        let changes = before.diff(&next_frame);
        if is_known && changes.is_empty() {
            self.last_frame = Some(before);
            return Ok(0);
        }
        backend.draw(changes.into_iter())?;
        queue!(bytes, EndSynchronizedUpdate)?;
        self.out.write_all(&bytes)?;
        self.out.flush()?;
        self.last_frame = Some(next_frame);
        Ok(bytes.len())
    }
}

#[cfg(test)]
mod tests {
    use ratatui::style::Style;

    use super::*;

    fn write(text: &'static str) -> impl FnOnce(&mut Buffer) {
        move |buffer| {
            buffer.set_string(0, 0, text, Style::new());
        }
    }

    #[test]
    fn nothing_is_written_when_nothing_changed() {
        let mut screen = Screen::new(Vec::new());
        assert!(screen.show(20, 3, write("hello")).unwrap() > 0);
        assert_eq!(screen.show(20, 3, write("hello")).unwrap(), 0);
        let small = screen.show(20, 3, write("hallo")).unwrap();
        assert!((1..60).contains(&small), "one cell took {small} bytes");
        assert!(screen.show(21, 3, write("hallo")).unwrap() > small, "a resize must redraw the whole frame");
    }

    #[test]
    fn every_byte_is_inside_a_synchronized_update() {
        let mut screen = Screen::new(Vec::new());
        for text in ["one", "two", "two", "three"] {
            screen.show(20, 3, write(text)).unwrap();
        }
        let output = String::from_utf8(screen.out).unwrap();
        let frames: Vec<&str> = output.split_inclusive("\x1b[?2026l").collect();
        assert_eq!(frames.len(), 3);
        for frame in frames {
            assert!(frame.starts_with("\x1b[?2026h") && frame.ends_with("\x1b[?2026l"), "{frame:?}");
        }
    }

    /// A writer whose second write fails.
    struct FlakyWriter(u32);

    impl Write for FlakyWriter {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0 += 1;
            if self.0 == 2 { Err(io::Error::other("gone")) } else { Ok(bytes.len()) }
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn after_a_failed_write_the_next_frame_is_drawn_in_full() {
        let mut screen = Screen::new(FlakyWriter(0));
        let whole = screen.show(20, 3, write("one")).unwrap();
        screen.show(20, 3, write("two")).unwrap_err();
        assert_eq!(screen.show(20, 3, write("two")).unwrap(), whole);
    }
}
