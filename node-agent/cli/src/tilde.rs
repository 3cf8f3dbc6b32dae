//! Expands `~` in paths that come from a file, where no shell has done so.

use std::path::PathBuf;

use machine::accounts::look_up_home_directory;

/// Why a path that starts with `~` cannot be expanded.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum TildeError {
    #[error(
        "`~{0}` is not a known home directory; write the whole path, or `./~{0}` for a file of that name"
    )]
    UnknownHome(String),
    #[error("the path of the home directory `~{0}` is not valid UTF-8")]
    InvalidUtf8(String),
}

/// Replaces a leading `~` or `~USER` with that home directory on this machine.
pub(super) fn expand(path: &str) -> Result<String, TildeError> {
    expand_with(path, |user| match user {
        "" => std::env::home_dir(),
        name => look_up_home_directory(name),
    })
}

/// Expands a path with `find_home`, which gets an empty name for the caller's own home directory.
fn expand_with(path: &str, find_home: impl Fn(&str) -> Option<PathBuf>) -> Result<String, TildeError> {
    let Some(rest) = path.strip_prefix('~') else { return Ok(path.to_owned()) };
    let (user, below) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    match find_home(user).filter(|home| home.is_absolute()) {
        Some(home) => {
            let home = home.to_str().ok_or_else(|| TildeError::InvalidUtf8(user.to_owned()))?;
            Ok(if below.is_empty() {
                home.to_owned()
            } else {
                format!("{}{below}", home.trim_end_matches('/'))
            })
        }
        // As in the shell, a name such as `~out.log` is an ordinary file.
        None if !user.is_empty() && below.is_empty() => Ok(path.to_owned()),
        None => Err(TildeError::UnknownHome(user.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_leading_tilde_names_a_home_directory() {
        let find_home = |user: &str| match user {
            "" => Some(PathBuf::from("/home/ana")),
            "sync" => Some(PathBuf::from("/")),
            _ => None,
        };
        for (path, expanded) in [
            ("~", "/home/ana"),
            ("~/o.log", "/home/ana/o.log"),
            ("~sync", "/"),
            ("~sync/o.log", "/o.log"),
            ("~o.log", "~o.log"),
            ("./~/o.log~", "./~/o.log~"),
        ] {
            assert_eq!(expand_with(path, find_home).as_deref(), Ok(expanded));
        }
        assert_eq!(expand_with("~eve/o.log", find_home), Err(TildeError::UnknownHome("eve".into())));
        assert_eq!(expand_with("~", |_| None), Err(TildeError::UnknownHome(String::new())));
    }
}
