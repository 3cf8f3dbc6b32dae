//! Keeps the logs of a failed test, which would otherwise disappear with its nodes.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::PathBuf;
use std::{env, thread};

use super::{Lab, programs_dir};

impl Drop for Lab {
    fn drop(&mut self) {
        if thread::panicking() {
            match self.save_logs() {
                Ok(path) => eprintln!("the logs of the nodes are in {}", path.display()),
                Err(error) => eprintln!("cannot save the logs of the nodes: {error}"),
            }
        }
    }
}

impl Lab {
    fn save_logs(&self) -> io::Result<PathBuf> {
        let directory = programs_dir().map_err(io::Error::other)?.join("failed-tests");
        fs::create_dir_all(&directory)?;
        let test = env::var("NEXTEST_TEST_NAME").unwrap_or_else(|_| "test".to_owned());
        let path = directory.join(format!("{}-{}.log", test.replace("::", "-"), std::process::id()));
        // A test may have several labs.
        let mut file = File::options().create(true).append(true).open(&path)?;
        self.nodes().iter().try_for_each(|node| file.write_all(node.logs().as_bytes()))?;
        Ok(path)
    }
}
