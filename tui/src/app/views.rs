//! The key browser, and the views that open on top of a screen: a key, a trace and a text.
//!
//! Each holds one page of data. [`App::query`] names the read that the visible one needs next.

use super::{App, Screen};
use crate::query::{Content, KEYS_PER_PAGE, KeyPage, KeyRef, ListedKey, Query, QueryResult, ScanFilter};
use crate::rows;
use crate::table::{Pane, Table, Target};
use crate::value::{self, Format, JsonState, preview};
use dcache_protocol::glob::glob_of_prefix;
use dcache_protocol::namespace::Match;
use dcache_protocol::trace::{A_SECOND, TraceFilter};
use dcache_protocol::usage::{NAME_BYTES_MAX, SlowRequest, name_text};
use std::time::Duration;

/// Interval between polls of a trace. Nodes discard a trace that is not polled for a few seconds.
const TRACE_INTERVAL: Duration = Duration::from_millis(500);

/// Number of traced requests to keep.
const TRACED_MAX: usize = 500;

/// Interval between requests for the list of connections.
const CONNECTIONS_INTERVAL: Duration = Duration::from_secs(5);

/// A position in paged data.
#[derive(Clone, Debug, Default)]
struct Pages {
    /// The start of each page after the first, up to the current one.
    starts: Vec<(String, JsonState)>,
    next: Option<(String, JsonState)>,
    is_loaded: bool,
    /// The format of a string, once it is detected or chosen.
    format: Option<Format>,
}

#[derive(Clone, Debug, Default)]
pub struct Browser {
    pub filter: ScanFilter,
    keys: Vec<ListedKey>,
    pages: Pages,
}

#[derive(Clone, Debug, Default)]
pub struct KeyView {
    pub key: KeyRef,
    pub page: Option<Box<KeyPage>>,
    /// Time at which `page` was read, in Unix milliseconds.
    pub read_at_ms: u64,
    is_reported: bool,
    pages: Pages,
}

#[derive(Clone, Debug, Default)]
pub struct TextView {
    title: String,
    bytes: Vec<u8>,
    /// The command whose reply is awaited.
    command: Option<Query>,
    pages: Pages,
}

#[derive(Clone, Debug, Default)]
pub struct TraceView {
    id: u64,
    filter: TraceFilter,
    /// The requests, newest first.
    requests: Vec<SlowRequest>,
    skipped: u64,
}

impl Pages {
    fn start(&self) -> (String, JsonState) {
        self.starts.last().cloned().unwrap_or_default()
    }

    fn offset(&self) -> usize {
        self.start().0.parse().unwrap_or_default()
    }

    fn label(&self) -> String {
        match (self.starts.len() + 1, &self.next) {
            (1, None) => String::new(),
            (page, None) => format!(", page {page} of {page}"),
            (page, Some(_)) => format!(", page {page}, n for more"),
        }
    }

    /// Renders the current page of a string of `length` bytes, and notes where the next page starts.
    fn render(&mut self, title: &str, page: &[u8], length: usize, width: u16) -> Table {
        let offset = self.offset();
        let mut json = self.start().1;
        let format = *self.format.get_or_insert_with(|| Format::detect(page));
        let lines = value::lines(page, offset, format, json, usize::from(width).max(20) - 4);

        json.indent(page);
        self.next = Some(offset + page.len()).filter(|end| *end < length).map(|end| (end.to_string(), json));

        Table::lines(format!("{title} ({}{})", format.name(), self.label()), &lines)
    }
}

impl App {
    /// Returns the read that the visible view is waiting for.
    pub fn query(&self) -> Option<Query> {
        let is_due = self.now >= self.query_due && !self.paused;
        let browser = &self.browser;
        let key = &self.key;

        match self.queried_pane()? {
            Pane::Browser if !browser.pages.is_loaded => Some(Query::Scan {
                filter: browser.filter.clone(),
                cursor: browser.pages.next.clone().unwrap_or(browser.pages.start()).0,
                count: KEYS_PER_PAGE.saturating_sub(browser.keys.len()),
            }),
            Pane::Value if !key.pages.is_loaded => {
                Some(Query::Key { key: key.key.clone(), is_reported: key.is_reported, cursor: key.pages.start().0 })
            }
            Pane::Trace if is_due => Some(Query::Trace { id: self.trace.id, filter: self.trace.filter.clone() }),
            Pane::Connections if is_due => Some(Query::Connections),
            Pane::Text => self.text.command.clone(),
            _ => None,
        }
    }

    /// Applies the result of the current [`App::query`].
    pub(super) fn queried(&mut self, result: Result<QueryResult, String>) {
        let Some(pane) = self.queried_pane() else { return };
        self.query_due = self.now + if pane == Pane::Trace { TRACE_INTERVAL } else { CONNECTIONS_INTERVAL };
        self.text.command = None;
        if let Some(pages) = self.pages(pane) {
            pages.is_loaded = true;
        }

        let table = match result {
            // Keep the rows that were read before the error.
            Err(why) => Table { warning: Some(why), placeholder: String::new(), ..self.table(pane).into_owned() },
            Ok(QueryResult::Keys(keys, next)) => {
                let browser = &mut self.browser;
                browser.keys.extend(keys);
                browser.pages.is_loaded = next.is_none() || browser.keys.len() >= KEYS_PER_PAGE;
                browser.pages.next = next.map(|cursor| (cursor, JsonState::default()));
                return self.render(pane);
            }
            Ok(QueryResult::Key(page)) => {
                let view = &mut self.key;
                view.pages.next = page.next.clone().map(|cursor| (cursor, JsonState::default()));
                view.key = page.listed.key.clone();
                view.is_reported = false;
                view.read_at_ms = self.unix_ms;
                view.page = Some(page);
                return self.render(pane);
            }
            Ok(QueryResult::Reply(reply)) => return self.open_text(self.text.title.clone(), value::reply(reply)),
            Ok(QueryResult::Connections(list)) => rows::activity::connections(&list, &self.state(pane).filter),
            Ok(QueryResult::Trace(found)) => {
                let TraceView { filter, requests, skipped, .. } = &mut self.trace;
                requests.splice(..0, found.items.into_iter().rev());
                requests.truncate(TRACED_MAX);
                *skipped += found.left_out;

                let subject: String =
                    [&filter.key, &filter.group, &filter.client].into_iter().flatten().cloned().collect();
                let skipped =
                    if *skipped > 0 { format!(", {skipped} skipped above {A_SECOND}/s") } else { String::new() };
                let title = format!("Trace of {subject}, newest first{skipped}");
                rows::activity::timed(&title, requests, "waiting for requests ...").without(&found.missing)
            }
        };

        self.tables.insert(pane, table);
    }

    /// Returns the database that the browser and the prompt use.
    pub fn database(&self) -> u16 {
        self.browser.filter.database
    }

    pub(super) fn browse(&mut self, filter: ScanFilter) {
        self.set_scan_filter(filter);
        self.show(Screen::Browser);
    }

    pub(super) fn set_scan_filter(&mut self, filter: ScanFilter) {
        self.browser = Browser { filter, ..Browser::default() };
        self.state_mut(Pane::Browser).selected = None;
        self.reload(Pane::Browser);
    }

    pub(super) fn browse_namespace(&mut self, name: String) {
        let specs: Vec<_> = self.namespaces.iter().map(|namespace| namespace.spec.clone()).collect();
        let (database, pattern) =
            match specs.iter().find(|spec| spec.name == name).and_then(|spec| spec.matches.as_ref()) {
                Some(Match::Database(number)) => (*number, Vec::new()),
                Some(Match::Prefix(prefix)) => (0, glob_of_prefix(prefix.as_bytes())),
                None => (0, Vec::new()),
            };
        self.browse(ScanFilter { database, pattern, namespace: Some((name, specs)) });
    }

    pub(super) fn open_key(&mut self, key: KeyRef, is_reported: bool) {
        self.key = KeyView { key, is_reported, ..KeyView::default() };
        self.open_view(Pane::Value);
    }

    /// Opens a key from a usage report. If the report truncated its name, lists the keys that start with it.
    pub(super) fn open_reported_key(&mut self, name: &str) {
        let database = self.database();
        match name.strip_suffix('…').filter(|_| name.len() >= NAME_BYTES_MAX) {
            Some(prefix) => {
                self.browse(ScanFilter { database, pattern: glob_of_prefix(&unescaped(prefix)), namespace: None })
            }
            None => self.open_key(KeyRef { database, name: unescaped(name) }, true),
        }
    }

    pub(super) fn open_text(&mut self, title: String, bytes: Vec<u8>) {
        self.text = TextView { title, bytes, command: None, pages: Pages { is_loaded: true, ..Pages::default() } };
        self.open_view(Pane::Text);
        self.render(Pane::Text);
    }

    /// Runs a command that changes nothing, and shows its reply.
    pub(super) fn open_command(&mut self, title: String, args: Vec<Vec<u8>>) {
        self.open_view(Pane::Text);
        self.tables.insert(Pane::Text, Table::empty(&title, "waiting for the reply ..."));
        self.text = TextView {
            title,
            command: Some(Query::Command { database: self.database(), args }),
            ..TextView::default()
        };
    }

    pub(super) fn open_trace(&mut self) {
        let mut filter = TraceFilter::default();
        match self.target() {
            Target::Key(key) => filter.key = Some(name_text(&key.name).into()),
            Target::ReportedKey(name) => filter.key = Some(name),
            Target::Group(pattern) => filter.group = Some(pattern),
            Target::Client(client) | Target::Connection { address: client, .. } => filter.client = Some(client),
            _ => return,
        }
        // The id must differ from those of other dashboards and of earlier traces.
        let id = (self.unix_ms << 20 ^ self.now.as_nanos() as u64).wrapping_add(self.trace.id);
        self.trace = TraceView { id, filter, ..TraceView::default() };
        self.open_view(Pane::Trace);
    }

    pub(super) fn open_view(&mut self, pane: Pane) {
        self.views.retain(|open| *open != pane);
        self.views.push(pane);
        self.tables.remove(&pane);
        self.states.remove(&pane);
        self.query_due = Duration::ZERO;
    }

    pub(super) fn turn_page(&mut self, pane: Pane, by: isize) {
        let Some(pages) = self.pages(pane).filter(|pages| pages.is_loaded || by < 0) else { return };
        let turned =
            if by > 0 { pages.next.take().map(|next| pages.starts.push(next)) } else { pages.starts.pop().map(drop) };
        if turned.is_none() {
            self.notice = Some(format!("this is the {} page", if by > 0 { "last" } else { "first" }));
            return;
        }
        self.state_mut(pane).selected = None;
        self.reload(pane);
    }

    /// Discards the current page, so that it is read again.
    pub(super) fn reload(&mut self, pane: Pane) {
        if let Some(pages) = self.pages(pane) {
            pages.is_loaded = pane == Pane::Text;
            pages.next = None;
        }

        self.tables.remove(&pane);
        match pane {
            Pane::Browser => self.browser.keys.clear(),
            Pane::Value => self.key.page = None,
            _ => self.render(pane),
        }
    }

    pub(super) fn next_format(&mut self, pane: Pane) {
        if let Some(format) = self.pages(pane).and_then(|pages| pages.format.as_mut()) {
            *format = format.next();
            self.state_mut(pane).selected = None;
            self.render(pane);
        }
    }

    /// Rebuilds the table of a paged view, unless it shows an error.
    pub(super) fn render(&mut self, pane: Pane) {
        let table = match (pane, &self.key.page) {
            _ if self.tables.get(&pane).is_some_and(|table| table.warning.is_some()) => return,
            (Pane::Browser, _) => {
                let Browser { filter, keys, pages } = &mut self.browser;
                keys.sort_by(|a, b| a.key.name.cmp(&b.key.name));
                // A scan may return a key twice.
                keys.dedup_by(|a, b| a.key == b.key);

                let namespace =
                    filter.namespace.as_ref().map(|(name, _)| format!("namespace {name}, ")).unwrap_or_default();
                let (progress, placeholder) = if pages.is_loaded {
                    (pages.label(), "no keys match")
                } else {
                    (", scanning ...".into(), "none so far")
                };
                let title = format!("Keys {} in {namespace}db {}{progress}", preview(filter.glob()), filter.database);
                rows::keys::listed(title, keys, placeholder)
            }
            (Pane::Value, Some(page)) => match &page.content {
                Content::Missing => Table::empty("Value", "the key does not exist"),
                Content::Bytes(bytes) => self.key.pages.render("Value", bytes, page.length, self.size.width),
                Content::Elements(headings, elements) => {
                    rows::keys::elements(format!("Value{}", self.key.pages.label()), *headings, elements)
                }
            },
            (Pane::Text, _) if self.text.command.is_none() => {
                let TextView { title, bytes, pages, .. } = &mut self.text;
                pages.render(title, value::first_page(&bytes[pages.offset()..]), bytes.len(), self.size.width)
            }
            _ => return,
        };

        self.tables.insert(pane, table);
    }

    fn queried_pane(&self) -> Option<Pane> {
        self.panes().last().copied()
    }

    fn pages(&mut self, pane: Pane) -> Option<&mut Pages> {
        match pane {
            Pane::Browser => Some(&mut self.browser.pages),
            Pane::Value => Some(&mut self.key.pages),
            Pane::Text => Some(&mut self.text.pages),
            _ => None,
        }
    }
}

/// Restores the bytes that [`name_text`] has escaped.
fn unescaped(name: &str) -> Vec<u8> {
    let mut parts = name.split("\\x");
    let mut bytes = Vec::from(parts.next().unwrap_or_default());
    for part in parts {
        match part.get(..2).and_then(|digits| u8::from_str_radix(digits, 16).ok()).filter(|byte| !byte.is_ascii()) {
            Some(byte) => bytes.extend([&[byte], &part.as_bytes()[2..]].concat()),
            None => bytes.extend(format!("\\x{part}").bytes()),
        }
    }
    bytes
}
