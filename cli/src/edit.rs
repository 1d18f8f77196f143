//! A text that is changed in the operator's editor.

use dcache_app::error::{CliError, Result};
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::process::Command;

/// What is used where neither VISUAL nor EDITOR says more.
const EDITOR: &str = "vi";

/// The file as the editor left it. It is deleted when this is dropped, unless it was kept.
pub struct Edited {
    file: tempfile::NamedTempFile,
}

impl Edited {
    pub fn path(&self) -> &Path {
        self.file.path()
    }

    /// Leaves the file where it is, so that nothing typed is lost.
    pub fn keep(self) -> Result<PathBuf> {
        let kept = self.file.keep().map_err(|error| CliError::failed("the edited file cannot be kept").why(error))?;
        Ok(kept.1)
    }
}

/// Has `text` changed; none: it was left as it was.
pub fn edit(text: &str, no_input: bool) -> Result<Option<Edited>> {
    if no_input || !std::io::stdin().is_terminal() {
        return Err(CliError::usage("an editor needs a terminal").hint("use the verb `set` instead"));
    }
    let failed = |error: std::io::Error| CliError::failed("cannot write a file to be edited").why(error);
    let file = tempfile::Builder::new().prefix("dcache-").suffix(".yaml").tempfile().map_err(failed)?;
    std::fs::write(file.path(), text).map_err(failed)?;
    let named = ["VISUAL", "EDITOR"].into_iter().filter_map(std::env::var_os).find(|editor| !editor.is_empty());
    let editor = named.map_or_else(|| EDITOR.into(), |editor| editor.to_string_lossy().into_owned());
    // It may have arguments, as `code --wait`, so a shell reads it, and gets the file apart.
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
