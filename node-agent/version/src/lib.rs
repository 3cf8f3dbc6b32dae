//! The text of `homing --version`.
//!
//! A build script would make cargo recompile its whole package after each commit. This macro is used only in `main.rs`,
//! so only that file is recompiled. It reads git's files itself, because `cargo install --git` needs no `git` program,
//! and because git refuses a checkout that belongs to another user.
#![forbid(unsafe_code)]

use std::path::{Path, PathBuf};
use std::{env, fs};

use proc_macro::TokenStream;

/// Expands to a `&'static str` such as `0.2.0 (dcf428c31a)`, or `0.2.0 (unknown commit)` outside a git checkout. The
/// calling package must be directly below the root of the workspace.
#[proc_macro]
pub fn with_commit(_input: TokenStream) -> TokenStream {
    let package = PathBuf::from(env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default());
    let mut tracked = String::new();
    let commit = find_commit(package.parent().unwrap_or(&package), |path| {
        let text = fs::read(path).ok()?;
        // Including a file makes cargo recompile the caller when the file changes or disappears.
        tracked += &format!("const _: &[u8] = include_bytes!({:?});", path.to_str()?);
        Some(String::from_utf8_lossy(&text).into_owned())
    });
    let version =
        format!("{} ({})", env!("CARGO_PKG_VERSION"), commit.as_deref().unwrap_or("unknown commit"));
    format!("{{ {tracked} {version:?} }}").parse().expect("the expansion is a valid block")
}

/// Returns the abbreviated commit of the checkout at `root`; see gitrepository-layout(5). `read` returns the text of a
/// file, and is called for each file whose change can mean another commit.
fn find_commit(root: &Path, mut read: impl FnMut(&Path) -> Option<String>) -> Option<String> {
    let dot_git = root.join(".git");
    // In a linked worktree, `.git` is a file, and the branches are in the main repository.
    let git_dir = match read(&dot_git) {
        Some(link) => root.join(link.strip_prefix("gitdir:")?.trim()),
        None => dot_git,
    };
    let common_dir =
        read(&git_dir.join("commondir")).map_or_else(|| git_dir.clone(), |path| git_dir.join(path.trim()));
    // A commit on a packed branch changes no other file that is read here.
    read(&git_dir.join("logs/HEAD"));
    let head = read(&git_dir.join("HEAD"))?;
    let commit = match head.strip_prefix("ref:").map(str::trim) {
        None => head.clone(),
        Some(branch) => read(&common_dir.join(branch)).or_else(|| {
            let packed = read(&common_dir.join("packed-refs"))?;
            let mut entries = packed.lines().filter_map(|line| line.split_once(' '));
            entries.find(|(_, name)| *name == branch).map(|(commit, _)| commit.to_owned())
        })?,
    };
    let digits = commit.get(..COMMIT_DIGITS)?;
    digits.bytes().all(|digit| digit.is_ascii_hexdigit()).then(|| digits.to_owned())
}

const COMMIT_DIGITS: usize = 10;

#[cfg(test)]
mod tests {
    use super::*;

    const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567\n";
    const ON_MAIN: (&str, &str) = ("/src/.git/HEAD", "ref: refs/heads/main\n");

    fn commit_of(files: &[(&str, &str)]) -> Option<String> {
        find_commit(Path::new("/src"), |path| {
            files.iter().find(|(name, _)| Path::new(name) == path).map(|(_, text)| (*text).to_owned())
        })
    }

    #[test]
    fn the_commit_is_found_in_each_layout_of_a_checkout() {
        let packed = "# pack-refs\nffffffffffff refs/heads/main2\n0123456789ab refs/heads/main\n";
        let layouts: [&[(&str, &str)]; 4] = [
            &[("/src/.git/HEAD", COMMIT)],
            &[ON_MAIN, ("/src/.git/refs/heads/main", COMMIT)],
            &[ON_MAIN, ("/src/.git/packed-refs", packed)],
            &[
                ("/src/.git", "gitdir: /main/worktrees/src\n"),
                ("/main/worktrees/src/HEAD", "ref: refs/heads/topic\n"),
                ("/main/worktrees/src/commondir", "/main\n"),
                ("/main/refs/heads/topic", COMMIT),
            ],
        ];
        for files in layouts {
            assert_eq!(commit_of(files).as_deref(), Some("0123456789"), "{files:?}");
        }
    }

    #[test]
    fn without_a_valid_checkout_there_is_no_commit() {
        assert_eq!(commit_of(&[]), None);
        assert_eq!(commit_of(&[ON_MAIN]), None);
        assert_eq!(commit_of(&[("/src/.git/HEAD", "this is not a commit")]), None);
    }
}
