//! Function libraries in the metadata: their code, and the functions that the proposer found in it.
//!
//! This module validates names and enforces limits for every command that changes libraries. Its error messages are
//! sent to clients verbatim. It does not interpret the code.

use super::{ChangeRefused, Metadata};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum number of libraries in a cluster.
pub const LIBRARIES_MAX: usize = 64;

/// Maximum number of functions in a library.
pub const FUNCTIONS_MAX: usize = 1024;

/// Maximum size of a library's code.
pub const LIBRARY_BYTES_MAX: usize = 512 << 10;

/// Maximum total size of all libraries, including function names and descriptions.
pub const LIBRARIES_BYTES_MAX: usize = 2 << 20;

/// Maximum length of a library or function name.
const NAME_BYTES_MAX: usize = 256;

/// All libraries, by name.
pub type Libraries = BTreeMap<String, Arc<Library>>;

/// A library loaded with `FUNCTION LOAD`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Library {
    /// The source code as it was loaded, including the shebang line.
    pub code: Arc<str>,
    /// The functions that the library registers, by name.
    pub functions: BTreeMap<String, Function>,
}

/// The properties of a registered function.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Function {
    /// The description given at registration, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
    /// The flags given at registration.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub flags: BTreeSet<FunctionFlag>,
}

/// A Redis function flag, which declares what a function may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum FunctionFlag {
    /// `no-writes`: the function only reads data.
    NoWrites,
    /// `allow-oom`: the function may run when the memory limit is reached.
    AllowOom,
    /// `allow-stale`: the function may run on a stale replica.
    AllowStale,
    /// `no-cluster`: the function must not run in cluster mode.
    NoCluster,
    /// `allow-cross-slot-keys`: the function may access keys in several slots.
    AllowCrossSlotKeys,
}

/// The policy for existing libraries when others are restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Restore {
    /// Keeps existing libraries, and fails if a name collides.
    Append,
    /// Keeps existing libraries, but replaces those whose names collide.
    Replace,
    /// Deletes all existing libraries.
    Flush,
}

impl FunctionFlag {
    /// All function flags.
    pub const ALL: [FunctionFlag; 5] = [
        FunctionFlag::NoWrites,
        FunctionFlag::AllowOom,
        FunctionFlag::AllowStale,
        FunctionFlag::NoCluster,
        FunctionFlag::AllowCrossSlotKeys,
    ];

    /// Returns the flag's name as clients write it.
    pub fn name(self) -> &'static str {
        match self {
            FunctionFlag::NoWrites => "no-writes",
            FunctionFlag::AllowOom => "allow-oom",
            FunctionFlag::AllowStale => "allow-stale",
            FunctionFlag::NoCluster => "no-cluster",
            FunctionFlag::AllowCrossSlotKeys => "allow-cross-slot-keys",
        }
    }
}

impl Library {
    /// Returns the library's approximate size in bytes: its code, function names and descriptions.
    pub fn bytes(&self) -> usize {
        let described = |function: &Function| function.description.as_ref().map_or(0, String::len);
        let functions = self.functions.iter().map(|(name, function)| name.len() + described(function));
        self.code.len() + functions.sum::<usize>()
    }
}

/// Looks up a function by name, ignoring ASCII case. Returns the library's name, the library, and the function's
/// registered name.
pub fn find<'a>(libraries: &'a Libraries, function: &str) -> Option<(&'a str, &'a Arc<Library>, &'a str)> {
    libraries.iter().find_map(|(name, library)| {
        let exact = library.functions.get_key_value(function).map(|(name, _)| name);
        let alike = || library.functions.keys().find(|known| known.eq_ignore_ascii_case(function));
        Some((&name[..], library, &exact.or_else(alike)?[..]))
    })
}

/// Returns whether `name` is a valid library or function name: 1 to 256 ASCII letters, digits or underscores.
pub fn is_name(name: &str) -> bool {
    let is_word = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_word)
}

/// Validates the names and limits of a cluster's complete set of libraries.
pub fn check(libraries: &Libraries) -> Result<(), String> {
    if libraries.len() > LIBRARIES_MAX {
        return Err(format!("a cluster can have at most {LIBRARIES_MAX} libraries"));
    }
    let mut seen = BTreeSet::new();
    for (name, library) in libraries {
        if !is_name(name) || !library.functions.keys().all(|name| is_name(name)) {
            return Err(NAMES.into());
        }
        if library.code.len() > LIBRARY_BYTES_MAX {
            return Err(format!("library '{name}' is longer than {LIBRARY_BYTES_MAX} bytes"));
        }
        if library.functions.is_empty() {
            return Err("No functions registered".into());
        }
        if library.functions.len() > FUNCTIONS_MAX {
            return Err(format!("library '{name}' has more than {FUNCTIONS_MAX} functions"));
        }
        for function in library.functions.keys() {
            if !seen.insert(function.to_ascii_lowercase()) {
                return Err(format!("Function {function} already exists"));
            }
        }
    }
    if libraries.values().map(|library| library.bytes()).sum::<usize>() > LIBRARIES_BYTES_MAX {
        return Err(format!("the total size of all libraries exceeds {LIBRARIES_BYTES_MAX} bytes"));
    }
    Ok(())
}

/// The error message for an invalid name.
pub const NAMES: &str =
    "Library names can only contain letters, numbers, or underscores(_) and must be at least one character long";

/// Returns the error message for a library that already exists.
pub fn exists(name: &str) -> String {
    format!("Library '{name}' already exists")
}

impl Metadata {
    pub(super) fn set_library(
        &mut self,
        name: &str,
        library: &Arc<Library>,
        replaces: bool,
    ) -> Result<(), ChangeRefused> {
        if !replaces && self.libraries.contains_key(name) {
            return Err(ChangeRefused::Invalid(exists(name)));
        }
        if self.libraries.get(name) == Some(library) {
            return Err(ChangeRefused::NoChange);
        }
        let mut libraries = self.libraries.clone();
        libraries.insert(name.into(), library.clone());
        self.take_libraries(libraries)
    }

    pub(super) fn delete_library(&mut self, name: &str) -> Result<(), ChangeRefused> {
        self.libraries.remove(name).map(drop).ok_or_else(|| ChangeRefused::Invalid("Library not found".into()))
    }

    pub(super) fn restore_libraries(&mut self, restored: &Libraries, policy: Restore) -> Result<(), ChangeRefused> {
        let mut libraries = match policy {
            Restore::Flush => Libraries::new(),
            Restore::Append | Restore::Replace => self.libraries.clone(),
        };
        if policy == Restore::Append
            && let Some(name) = restored.keys().find(|name| libraries.contains_key(*name))
        {
            // Redis omits the quotes in this message.
            return Err(ChangeRefused::Invalid(format!("Library {name} already exists")));
        }
        libraries.extend(restored.iter().map(|(name, library)| (name.clone(), library.clone())));
        if libraries == self.libraries {
            return Err(ChangeRefused::NoChange);
        }
        self.take_libraries(libraries)
    }

    fn take_libraries(&mut self, libraries: Libraries) -> Result<(), ChangeRefused> {
        check(&libraries).map_err(ChangeRefused::Invalid)?;
        self.libraries = libraries;
        Ok(())
    }
}
