//! Provides the sources of Lua, as an example of a real C project.

use std::fs;
use std::path::Path;
use std::process::Command;

use cluster_tests::lab::LabNode;
use serde_json::Value;

use crate::fixture::Result;

/// Copies the sources and a makefile that compiles them into a directory of a node.
pub(crate) fn install(node: &LabNode, directory: &str) -> Result<()> {
    for (name, content) in files()? {
        node.write_file(&format!("{directory}/{name}"), &content)?;
    }
    Ok(())
}

/// Returns the names and contents of the sources and the makefile.
pub(crate) fn files() -> Result<Vec<(String, Vec<u8>)>> {
    let mut files = vec![("Makefile".to_owned(), MAKEFILE.into())];
    for entry in fs::read_dir(Path::new(&manifest_path()?).with_file_name(SOURCE_DIR))? {
        let entry = entry?;
        files.push((entry.file_name().display().to_string(), fs::read(entry.path())?));
    }
    Ok(files)
}

/// Asks Cargo where it has unpacked the crate that contains the sources.
fn manifest_path() -> Result<String> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["metadata", "--locked", "--format-version=1", "--filter-platform=x86_64-unknown-linux-gnu"]);
    let metadata: Value =
        serde_json::from_slice(&cargo.current_dir(env!("CARGO_MANIFEST_DIR")).output()?.stdout)?;
    let mut packages = metadata["packages"].as_array().into_iter().flatten();
    let path =
        packages.find(|package| package["name"] == "lua-src").and_then(|lua| lua["manifest_path"].as_str());
    Ok(path.ok_or("Cargo does not list the crate lua-src")?.to_owned())
}

const SOURCE_DIR: &str = "lua-5.4.9";

/// A makefile with the compiler flags of Lua's own, which the crate lacks.
const MAKEFILE: &str = "\
CC = $(LAUNCHER) gcc -std=gnu99
CFLAGS = -O2 -Wall -Wextra -DLUA_COMPAT_5_3 -DLUA_USE_LINUX
all: $(patsubst %.c,%.o,$(sort $(wildcard *.c)))
";
