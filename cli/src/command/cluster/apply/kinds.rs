//! The kinds of document that `dcache apply` reads.
//!
//! Each kind has the fields that people write, and those that `-o yaml` prints for it. Printed fields that only report a
//! state are ignored.

use crate::command::cluster::spec_files::DurationMs;
use dcache_protocol::Role;
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::collections::BTreeMap;

#[derive(Deserialize)]
pub struct DocumentHeader {
    #[serde(rename = "apiVersion")]
    pub api_version: String,
    pub kind: DocumentKind,
    /// Present if a namespace is in its printed form.
    pub spec: Option<IgnoredAny>,
}

#[derive(Deserialize)]
pub enum DocumentKind {
    Namespace,
    NamespaceList,
    PinRuleList,
    User,
    UserList,
    Settings,
    SnapshotSchedule,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListDocument<T> {
    #[serde(rename = "apiVersion")]
    _api_version: IgnoredAny,
    #[serde(rename = "kind")]
    _kind: IgnoredAny,
    /// Must be written even if it is empty, so that a truncated file does not remove every item.
    pub items: Option<Vec<T>>,
    #[serde(default, rename = "warnings")]
    _warnings: IgnoredAny,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct UserDocument {
    #[serde(default, rename = "apiVersion")]
    _api_version: IgnoredAny,
    #[serde(default, rename = "kind")]
    _kind: IgnoredAny,
    pub name: String,
    pub rules: Strings,
    pub role: Option<Role>,
    pub enabled: Option<bool>,
    pub password_file: Option<Strings>,
    pub password_hash: Option<Strings>,
    /// The printed number of passwords. Only a number is accepted, so that real passwords are never ignored.
    #[serde(rename = "passwords")]
    _passwords: Option<u8>,
    /// The printed form of the rule `nopass`.
    #[serde(rename = "anyPassword")]
    pub any_password: Option<bool>,
    #[serde(default, rename = "warnings")]
    _warnings: IgnoredAny,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SettingsDocument {
    #[serde(rename = "apiVersion")]
    _api_version: IgnoredAny,
    #[serde(rename = "kind")]
    _kind: IgnoredAny,
    pub settings: Option<BTreeMap<String, String>>,
    pub items: Option<Vec<PrintedSetting>>,
    #[serde(default, rename = "revision")]
    _revision: IgnoredAny,
    #[serde(default, rename = "warnings")]
    _warnings: IgnoredAny,
}

#[derive(Deserialize)]
pub struct PrintedSetting {
    pub name: String,
    pub value: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScheduleDocument {
    #[serde(rename = "apiVersion")]
    _api_version: IgnoredAny,
    #[serde(rename = "kind")]
    _kind: IgnoredAny,
    #[serde(default)]
    pub every: DurationMs,
    #[serde(rename = "everyMs")]
    pub every_ms: Option<u64>,
    pub keep: Option<u16>,
    pub to: Option<String>,
    /// Printed last, so its presence shows that a document without a schedule is not truncated.
    pub warnings: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "`rules`, `password-file` and `password-hash` take a string or a list of strings")]
pub enum Strings {
    One(String),
    Many(Vec<String>),
}

impl Strings {
    pub fn into_vec(self) -> Vec<String> {
        match self {
            Strings::One(text) => vec![text],
            Strings::Many(all) => all,
        }
    }
}
