//! Renders the types that `--json` prints as Markdown. The doc comment of a verb's type starts with [`ROOT_PREFIX`], and
//! names the verb.

use clap::Command;
use itertools::Itertools;

use super::source::{Declaration, read_types};
use super::{GENERATED_NOTE, GROUPS, verbs_of_group, workspace_root};

pub(super) fn render(command: &Command) -> String {
    let types: Vec<Declaration> =
        SOURCES.iter().flat_map(|directory| read_types(&workspace_root().join(directory))).collect();
    let mut page = Page { types: &types, objects: Vec::new() };
    let mut blocks = vec![format!("# JSON fields\n\n{GENERATED_NOTE}\n\n{INTRODUCTION}\n\n## Verbs")];
    for (root, verbs) in find_roots(command, &types) {
        blocks.push(format!("### {}\n\n{TABLE_HEAD}{}", verbs.join(", "), page.rows(root, None)));
    }
    blocks.push("## Objects".to_owned());
    let mut objects = Vec::new();
    // Describing an object can add further ones.
    while let Some(&(object, parameter)) = page.objects.get(objects.len()) {
        let summary = to_markdown(&parameter.unwrap_or(object).summary());
        let table = if is_long_enum(object) {
            variant_table(object)
        } else {
            TABLE_HEAD.to_owned() + &page.rows(object, parameter)
        };
        objects.push(format!("### {}\n\n{summary}\n\n{table}", title(object, parameter)));
    }
    objects.sort();
    blocks.iter().chain(&objects).map(|block| block.trim_end()).join("\n\n") + "\n"
}

/// Returns each type that verbs print, with those verbs.
fn find_roots<'a>(command: &Command, types: &'a [Declaration]) -> Vec<(&'a Declaration, Vec<String>)> {
    let mut roots: Vec<(&Declaration, Vec<String>)> = Vec::new();
    let verbs = GROUPS.iter().flat_map(|(_, names)| verbs_of_group(command, names));
    for (name, _) in verbs.filter(|(_, verb)| verb.get_arguments().any(|arg| arg.get_long() == Some("json")))
    {
        let mention = format!("`homing {name}`");
        let is_root = |item: &&Declaration| {
            item.summary().strip_prefix(ROOT_PREFIX).is_some_and(|verbs| verbs.contains(&mention))
        };
        let Some(root) = types.iter().find(is_root) else {
            panic!("no type has the doc comment: {ROOT_PREFIX}{mention}.")
        };
        match roots.iter_mut().find(|(known, _)| std::ptr::eq(*known, root)) {
            Some((_, verbs)) => verbs.push(name),
            None => roots.push((root, vec![name])),
        }
    }
    roots
}

struct Page<'a> {
    types: &'a [Declaration],
    /// The structs that fields have referred to, each with the type that its parameter `T` stands for.
    objects: Vec<(&'a Declaration, Option<&'a Declaration>)>,
}

impl<'a> Page<'a> {
    /// Returns a table row for each field of a struct.
    fn rows(&mut self, object: &Declaration, parameter: Option<&'a Declaration>) -> String {
        let mut rows = String::new();
        for field in object.members().iter().filter(|field| !field.has("skip") && !field.has("not_in_json")) {
            let (_, rust_type) = field.line.trim_end_matches(',').split_once(": ").unwrap();
            if field.has("flatten") {
                let (name, _) = split_type(rust_type);
                let inner = parameter.filter(|_| name == "T").unwrap_or_else(|| self.find(name, field));
                rows += &self.rows(inner, None);
                continue;
            }
            let mut kind = self.describe(rust_type, field);
            if field.has("skip_serializing_if") {
                kind = format!("{}, or absent", kind.trim_end_matches(" or null"));
            }
            let name = field.value_of("rename").unwrap_or(field.name());
            rows += &format!("| `{name}` | {kind} | {} |\n", to_markdown(&field.summary()));
        }
        rows
    }

    /// Describes the JSON form of a Rust type that occurs in `field`.
    fn describe(&mut self, rust_type: &str, field: &Declaration) -> String {
        let (name, arguments) = split_type(rust_type);
        match (name, arguments.as_slice()) {
            ("bool", []) => "boolean".to_owned(),
            ("u8" | "u16" | "u32" | "u64" | "usize" | "i32" | "i64", []) => "integer".to_owned(),
            ("f32" | "f64", []) => "number".to_owned(),
            ("str" | "String" | "Text" | "PathBuf" | "SocketAddr", []) => "string".to_owned(),
            ("Value", []) => "any".to_owned(),
            ("Box" | "Arc", [inner]) => self.describe(inner, field),
            ("Option", [inner]) => self.describe(inner, field) + " or null",
            ("Vec" | "BTreeSet" | "[", [inner]) => format!("list of {}", self.describe(inner, field)),
            ("BTreeMap", [_, value]) => format!("map to {}", self.describe(value, field)),
            ("(", parts) => format!("[{}]", parts.iter().map(|part| self.describe(part, field)).join(", ")),
            (_, parameters) => {
                let parameter = parameters.first().map(|name| self.find(name, field));
                self.describe_own_type(self.find(name, field), parameter)
            }
        }
    }

    fn describe_own_type(&mut self, item: &'a Declaration, parameter: Option<&'a Declaration>) -> String {
        if item.line.starts_with("enum ") && !is_long_enum(item) {
            return item.members().iter().map(|variant| describe_variant(item, variant)).join(", ");
        }
        if let Some((_, inner)) = item.line.strip_suffix(");").and_then(|line| line.split_once('(')) {
            return self.describe(inner.trim_start_matches("pub "), item);
        }
        let name = title(item, parameter);
        if !self.objects.iter().any(|&(object, parameter)| title(object, parameter) == name) {
            self.objects.push((item, parameter));
        }
        format!("[{name}](#{})", name.to_lowercase().replace(' ', "-"))
    }

    /// Finds a type in the file of the field that names it, or else the only type of that name.
    fn find(&self, name: &str, field: &Declaration) -> &'a Declaration {
        let named: Vec<&Declaration> = self.types.iter().filter(|item| item.name() == name).collect();
        match (named.iter().copied().find(|item| item.file == field.file), named.as_slice()) {
            (Some(item), _) | (None, &[item]) => item,
            _ => panic!(
                "{}: {} types in SOURCES are named {name} and derive Serialize; see reference/json.rs",
                field.file.display(),
                named.len()
            ),
        }
    }
}

/// Such an enum gets a table of its own.
fn is_long_enum(item: &Declaration) -> bool {
    item.line.starts_with("enum ") && item.members().len() > 30
}

fn variant_table(item: &Declaration) -> String {
    let row =
        |variant| format!("| {} | {} |\n", describe_variant(item, variant), to_markdown(&variant.summary()));
    "| value | meaning |\n|---|---|\n".to_owned() + &item.members().iter().map(row).join("")
}

fn describe_variant(item: &Declaration, variant: &Declaration) -> String {
    let name = match (variant.value_of("rename"), item.value_of("rename_all")) {
        (Some(name), _) => name.to_owned(),
        (None, None) => variant.name().to_owned(),
        (None, Some("lowercase")) => lowercase_words(variant.name(), ""),
        (None, Some("snake_case")) => lowercase_words(variant.name(), "_"),
        (None, Some("kebab-case")) => lowercase_words(variant.name(), "-"),
        (None, Some(other)) => panic!("{}: rename_all = {other} is not supported", item.name()),
    };
    if variant.line.contains(['(', '{']) { format!("`{{\"{name}\": …}}`") } else { format!("`\"{name}\"`") }
}

fn lowercase_words(camel_case: &str, separator: &str) -> String {
    let words = camel_case.as_bytes().chunk_by(|_, next| !next.is_ascii_uppercase());
    words.map(|word| String::from_utf8_lossy(word).to_lowercase()).join(separator)
}

/// Splits a type into its name without a path, and its type arguments. A slice is named `[`, and a tuple `(`.
fn split_type(rust_type: &str) -> (&str, Vec<&str>) {
    let text = if rust_type.starts_with("&'") { rust_type.split_once(' ').unwrap().1 } else { rust_type };
    let (name, inner) = match text.find(['<', '[', '(']) {
        Some(start) => (&text[..start.max(1)], &text[start + 1..text.len() - 1]),
        None => (text, ""),
    };
    let mut depth = 0;
    let arguments = inner.split(|c: char| {
        depth += i32::from("<[(".contains(c)) - i32::from(">])".contains(c));
        depth == 0 && matches!(c, ',' | ';')
    });
    let is_type = |argument: &&str| {
        !argument.is_empty() && !argument.starts_with(|c: char| c == '\'' || c.is_ascii_digit())
    };
    (name.rsplit("::").next().unwrap(), arguments.map(str::trim).filter(is_type).collect())
}

fn title(object: &Declaration, parameter: Option<&Declaration>) -> String {
    let name = object.name().trim_end_matches("Json");
    parameter.map_or_else(|| name.to_owned(), |parameter| format!("{name} with {}", parameter.name()))
}

/// Converts a doc comment for a table cell. Links to Rust items become plain names.
fn to_markdown(doc: &str) -> String {
    let mut text = doc.to_owned();
    while let Some((before, after)) = text.split_once("](") {
        let (start, label) = before.rsplit_once('[').unwrap_or(("", before));
        text = format!("{start}{label}{}", after.split_once(')').map_or(after, |(_, rest)| rest));
    }
    text.replace("[`", "`").replace("`]", "`").replace("`None`", "`null`").replace('|', "\\|")
}

#[test]
fn types_are_split_at_the_outer_commas() {
    assert_eq!(split_type("std::collections::BTreeMap<u64, (A, B)>"), ("BTreeMap", vec!["u64", "(A, B)"]));
    assert_eq!(split_type("&'a [Entry<'a, T>]"), ("[", vec!["Entry<'a, T>"]));
    assert_eq!(split_type("Entry<'a, T>"), ("Entry", vec!["T"]));
    assert_eq!(split_type("&'static str"), ("str", vec![]));
}

#[test]
fn links_to_rust_items_become_plain_names() {
    assert_eq!(to_markdown("`None` if [local](Path::Local), see [`MAX`]."), "`null` if local, see `MAX`.");
}

const ROOT_PREFIX: &str = "Printed by ";

/// The directories with the types that are printed.
const SOURCES: [&str; 7] = [
    "migration/machine/src",
    "node-agent/cli/src",
    "node-agent/agent/src/doctor",
    "node-agent/protocol/src",
    "node-agent/cluster/src",
    "ipc-home/messages/src",
    "transport/src",
];

const INTRODUCTION: &str = "Every line of [`--json`](commands.md#json) also has the format's version as `v`, except those of \
                            `events`. Later releases may add fields.";

const TABLE_HEAD: &str = "| field | type | meaning |\n|---|---|---|\n";
