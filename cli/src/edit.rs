//! Opens text in the user's editor.

use dcache_app::error::{CliError, Result};
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The editor to use if neither `VISUAL` nor `EDITOR` is set.
const EDITOR: &str = "vi";

/// A temporary file that holds the edited text. It is deleted on drop unless [`Edited::keep`] is called.
pub struct Edited {
    file: tempfile::NamedTempFile,
}

impl Edited {
    pub fn path(&self) -> &Path {
        self.file.path()
    }

    /// Keeps the file on disk so that the user's edits are not lost, and returns its path.
    pub fn keep(self) -> Result<PathBuf> {
        let kept = self.file.keep().map_err(|error| CliError::failed("cannot keep the edited file").why(error))?;
        Ok(kept.1)
    }
}

/// Opens `text` in the user's editor. Returns `None` if the user made no changes.
pub fn edit(text: &str, no_input: bool) -> Result<Option<Edited>> {
    if no_input || !std::io::stdin().is_terminal() {
        return Err(
            CliError::usage("editing requires an interactive terminal").hint("use the `set` subcommand instead")
        );
    }
    let failed = |error: std::io::Error| CliError::failed("cannot access the temporary file for editing").why(error);
    let file = tempfile::Builder::new().prefix("dcache-").suffix(".yaml").tempfile().map_err(failed)?;
    std::fs::write(file.path(), text).map_err(failed)?;
    let named = ["VISUAL", "EDITOR"].into_iter().filter_map(std::env::var_os).find(|editor| !editor.is_empty());
    let editor = named.map_or_else(|| EDITOR.into(), |editor| editor.to_string_lossy().into_owned());
    // The editor may include arguments, as in `code --wait`, so run it through a shell and pass the path separately.
    let status = Command::new("sh").arg("-c").arg(format!("{editor} \"$1\"")).arg("sh").arg(file.path()).status();
    match status {
        Ok(status) if status.success() => {}
        Ok(status) => {
            return Err(CliError::failed(format!("the editor {editor:?} failed ({status}); nothing was changed")));
        }
        Err(error) => return Err(CliError::failed(format!("cannot start the editor {editor:?}")).why(error)),
    }
    let after = std::fs::read(file.path()).map_err(failed)?;
    Ok((after != text.as_bytes()).then_some(Edited { file }))
}
