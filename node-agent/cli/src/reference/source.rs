//! Reads the serialisable types and their doc comments from the source files.
//!
//! It relies on the layout that rustfmt produces. A Rust parser or a schema crate would lengthen every build of the tests.

use std::path::{Path, PathBuf};
use std::{fs, mem};

use itertools::Itertools;

/// A type, a field or a variant.
#[derive(Default)]
pub(super) struct Declaration {
    pub(super) file: PathBuf,
    doc: Vec<String>,
    attributes: String,
    /// The first line, without its visibility.
    pub(super) line: String,
    /// The following lines that are indented, with one level removed.
    body: Vec<String>,
}

impl Declaration {
    pub(super) fn name(&self) -> &str {
        let line = self.line.trim_start_matches("struct ").trim_start_matches("enum ");
        line.trim_start_matches("r#").split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap()
    }

    /// Returns the first paragraph of the doc comment.
    pub(super) fn summary(&self) -> String {
        self.doc.iter().take_while(|line| !line.is_empty()).join(" ")
    }

    /// Returns the fields of a struct, or the variants of an enum.
    pub(super) fn members(&self) -> Vec<Declaration> {
        let mut members = parse(&self.file, &self.body);
        members.retain(|member| !member.name().is_empty());
        members
    }

    /// Returns whether an attribute contains this word, such as `flatten`.
    pub(super) fn has(&self, word: &str) -> bool {
        self.attributes.split(|c: char| !c.is_alphanumeric() && c != '_').any(|found| found == word)
    }

    /// Returns the value of an attribute's key, such as `rename`.
    pub(super) fn value_of(&self, key: &str) -> Option<&str> {
        self.attributes.split_once(&format!("{key} = \""))?.1.split('"').next()
    }
}

/// Returns the types below a directory that derive `Serialize`.
pub(super) fn read_types(directory: &Path) -> Vec<Declaration> {
    let mut types = Vec::new();
    for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).sorted() {
        if path.is_dir() {
            types.extend(read_types(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let lines: Vec<String> = fs::read_to_string(&path).unwrap().lines().map(String::from).collect();
            types.extend(parse(&path, &lines).into_iter().filter(|item| item.has("Serialize")));
        }
    }
    types
}

fn parse(file: &Path, lines: &[String]) -> Vec<Declaration> {
    let (mut found, mut next) = (Vec::new(), Declaration::default());
    for block in lines.chunk_by(|_, line| line.is_empty() || line.starts_with(' ')) {
        let line = block[0].as_str();
        if let Some(text) = line.strip_prefix("///") {
            next.doc.push(text.trim().to_owned());
        } else if line.starts_with("#[") || line == ")]" {
            next.attributes += &block.concat();
        } else if !line.starts_with("//") {
            let line = line.split_once(' ').filter(|_| is_public(line)).map_or(line, |(_, rest)| rest);
            next.file = file.to_owned();
            next.line = line.to_owned();
            next.body = block[1..].iter().map(|line| line.get(4..).unwrap_or_default().to_owned()).collect();
            found.push(mem::take(&mut next));
        }
    }
    found
}

fn is_public(line: &str) -> bool {
    line.starts_with("pub ") || line.starts_with("pub(")
}

#[test]
fn a_struct_is_read_with_its_comments_and_attributes() {
    let text = "/// A row.\n///\n/// More.\n#[derive(\n    Serialize,\n)]\npub(crate) struct Row<'a> {\n    /// Its\n    \
                /// kind.\n    #[serde(rename = \"sort\")]\n    pub r#type: &'a str,\n\n    size: u8,\n}";
    let lines: Vec<String> = text.lines().map(String::from).collect();
    let row = parse(Path::new("row.rs"), &lines).remove(0);
    assert!(row.name() == "Row" && row.summary() == "A row." && row.has("Serialize"));
    let fields = row.members();
    assert_eq!(fields.iter().map(Declaration::name).collect_vec(), ["type", "size"]);
    assert!(fields[0].summary() == "Its kind." && fields[0].value_of("rename") == Some("sort"));
}
