//! Navigation in tables by keys and by mouse: focus, selection, order, and opening a row.

use super::{App, Screen};
use crate::event::LoopEffect;
use crate::keymap::Action;
use crate::query::ScanFilter;
use crate::rows;
use crate::table::{Pane, Row, Table, TableState, Target};
use crossterm::event::{MouseButton, MouseEvent, MouseEventKind};
use ratatui::layout::{Position, Rect};
use std::borrow::Cow;

/// The meaning of a click on an area of the screen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Click {
    Action(Action),
    Pane(Pane),
    Heading(Pane, usize),
    Row(Pane, usize),
    Partition(usize),
}

impl App {
    /// Returns a table. Those that depend on the time or on the cluster's status are built on demand, and the others
    /// when their data arrives.
    pub fn table(&self, pane: Pane) -> Cow<'_, Table> {
        if let Some(table) = self.tables.get(&pane) {
            return Cow::Borrowed(table);
        }
        let report = self.opened_node().and_then(|node| self.report(node));
        Cow::Owned(match pane {
            Pane::Nodes => rows::nodes::nodes(self),
            Pane::NodeCommands => report.map(rows::nodes::commands).unwrap_or_default(),
            Pane::NodeNamespaces => report.map(rows::namespaces::of_node).unwrap_or_default(),
            Pane::Owners => rows::nodes::owners(self),
            Pane::Lag => rows::nodes::lag(self),
            Pane::Replicas => rows::nodes::replicas(self),
            Pane::Failovers => rows::cluster::failovers(self),
            Pane::Operations => rows::cluster::operations(self),
            Pane::Events => rows::cluster::events(self),
            Pane::Contexts => rows::cluster::contexts(self),
            Pane::Namespaces if !self.namespaces.is_empty() => rows::namespaces::of_cluster(self, &self.namespaces),
            _ if self.playing.is_some() => Table::empty(format!("{pane:?}"), "not in this recording"),
            _ if self.paused => Table::empty(format!("{pane:?}"), "paused; space resumes"),
            _ => Table::empty(format!("{pane:?}"), "querying nodes ..."),
        })
    }

    pub fn state(&self, pane: Pane) -> TableState {
        self.states.get(&pane).cloned().unwrap_or_default()
    }

    /// Returns the table that receives keys.
    pub fn focused(&self) -> Option<Pane> {
        let panes = self.panes();
        self.focus.filter(|pane| panes.contains(pane)).or(panes.first().copied())
    }

    pub fn selected(&self, pane: Pane) -> Option<Row> {
        let table = self.table(pane);
        let state = self.state(pane);
        let rows = table.listed(&state);
        rows.get(state.position(&rows)).copied().cloned()
    }

    /// Registers an area of the frame that is being drawn. Later areas cover earlier ones.
    pub fn on_click(&self, area: Rect, click: Click) {
        self.clicks.borrow_mut().push((area, click));
    }

    pub(super) fn state_mut(&mut self, pane: Pane) -> &mut TableState {
        self.states.entry(pane).or_default()
    }

    /// Returns the object that an action applies to: the open key, or else that of the selected row.
    pub(super) fn target(&self) -> Target {
        match self.focused() {
            Some(Pane::Value) => {
                self.key.page.as_ref().map_or(Target::None, |page| Target::Key(page.listed.key.clone()))
            }
            pane => pane.and_then(|pane| self.selected(pane)).map_or(Target::None, |row| row.target),
        }
    }

    /// Moves the cursor to the row that `to` computes from its current position.
    pub(super) fn select(&mut self, pane: Pane, to: impl Fn(usize) -> usize) {
        let table = self.table(pane);
        let state = self.state(pane);
        let rows = table.listed(&state);
        let index = to(state.position(&rows)).min(rows.len().saturating_sub(1));

        // At the top of a live list, the cursor stays on the newest row.
        let is_live = matches!(pane, Pane::Logs | Pane::Events | Pane::Trace | Pane::Slow | Pane::Large);
        let selected = rows.get(index).filter(|_| index > 0 || !is_live).map(|row| (index, row.id.clone()));
        self.state_mut(pane).selected = selected;
    }

    pub(super) fn act_on_table(&mut self, action: Action) -> LoopEffect {
        let Some(pane) = self.focused() else { return LoopEffect::None };
        match action {
            Action::Down(rows) => self.select(pane, |at| at.saturating_add_signed(rows)),
            Action::PageDown(pages) => {
                let height = self.area_of(pane).map_or(1, |area| area.height.saturating_sub(3).max(1));
                self.select(pane, |at| at.saturating_add_signed(pages * height as isize));
            }
            Action::Right(by) => {
                let panes: Vec<Pane> =
                    self.panes().iter().copied().filter(|pane| self.area_of(*pane).is_some()).collect();
                let at = panes.iter().position(|known| *known == pane).unwrap_or_default();
                self.focus = panes.iter().cycle().nth((at + panes.len()).saturating_add_signed(by)).copied();
            }
            Action::Sort(by) => {
                // The position after the last column stands for the order of the source.
                let count = self.table(pane).columns.len();
                let state = self.state_mut(pane);
                let next = (state.sort.unwrap_or(count) as isize + by).rem_euclid(count as isize + 1) as usize;
                state.sort = (next < count).then_some(next);
                state.reverse = false;
            }
            Action::Reverse => self.state_mut(pane).reverse ^= true,
            Action::Details => self.open_details(pane),
            _ => return self.open_row(pane),
        }
        LoopEffect::None
    }

    pub(super) fn mouse(&mut self, event: MouseEvent) -> LoopEffect {
        if self.prompt.is_some() || self.input.is_some() || std::mem::take(&mut self.help) {
            return LoopEffect::None;
        }
        self.notice = None;

        let pointer = Position::new(event.column, event.row);
        let click = self.clicks.borrow().iter().rev().find(|(area, _)| area.contains(pointer)).map(|found| found.1);
        let focused = self.focused();
        if let Some(Click::Pane(pane) | Click::Heading(pane, _) | Click::Row(pane, _)) = click {
            self.focus = Some(pane);
        }

        match (event.kind, click) {
            (MouseEventKind::ScrollUp, _) => return self.act(Action::Down(-1)),
            (MouseEventKind::ScrollDown, _) => return self.act(Action::Down(1)),
            (MouseEventKind::Down(MouseButton::Right), _) => return self.act(Action::Back),
            (_, Some(Click::Action(action))) => return self.act(action),
            (_, Some(Click::Partition(partition))) => self.partition = partition,
            (_, Some(Click::Heading(pane, column))) => {
                let state = self.state_mut(pane);
                state.reverse = state.sort == Some(column) && !state.reverse;
                state.sort = Some(column);
            }
            (_, Some(Click::Row(pane, index))) => {
                let state = self.state(pane);
                if focused == Some(pane) && state.position(&self.table(pane).listed(&state)) == index {
                    return self.open_row(pane);
                }
                self.select(pane, |_| index);
            }
            (_, Some(Click::Pane(_)) | None) => {}
        }
        LoopEffect::None
    }

    /// Opens the Clients screen, filtered by the selected request's client.
    pub(super) fn show_client(&mut self) -> LoopEffect {
        let Target::Client(client) = self.target() else { return LoopEffect::None };
        // Traffic is counted by host, and connections are listed by address.
        let host = client.parse::<std::net::SocketAddr>().map_or(client.clone(), |address| address.ip().to_string());
        self.state_mut(Pane::Clients).filter = host;
        self.state_mut(Pane::Connections).filter = client;
        self.show(Screen::Clients)
    }

    pub(super) fn panes(&self) -> &[Pane] {
        match self.views.last() {
            Some(view) => std::slice::from_ref(view),
            None if self.opened_node().is_some() => &[Pane::NodeCommands, Pane::NodeNamespaces],
            None => self.screen.panes(),
        }
    }

    fn area_of(&self, pane: Pane) -> Option<Rect> {
        self.clicks.borrow().iter().find(|(_, click)| *click == Click::Pane(pane)).map(|found| found.0)
    }

    fn open_row(&mut self, pane: Pane) -> LoopEffect {
        let Some(row) = self.selected(pane) else { return LoopEffect::None };
        match row.target {
            Target::Node(name) => {
                self.screen = Screen::Nodes;
                self.opened = Some(name);
            }
            Target::Key(key) => self.open_key(key, false),
            Target::ReportedKey(name) => self.open_reported_key(&name),
            Target::Group(pattern) => {
                self.browse(ScanFilter { database: self.database(), pattern: pattern.into(), namespace: None })
            }
            Target::Namespace(name) => self.browse_namespace(name),
            Target::Context(name) => return LoopEffect::Switch(name),
            Target::Element(bytes) => self.open_text(row.id, bytes),
            Target::None | Target::Client(_) | Target::Connection { .. } => self.open_details(pane),
        }
        LoopEffect::None
    }

    /// Shows every column of the selected row in full.
    fn open_details(&mut self, pane: Pane) {
        let Some(row) = self.selected(pane).filter(|row| row.cells.len() > 1) else { return };
        let table = self.table(pane);

        let width = table.columns.iter().map(|column| column.title.len()).fold(12, usize::max);
        let cells = table.columns.iter().zip(&row.cells);
        let lines = cells.map(|(column, cell)| format!("{:<width$} {}", column.title, cell.text));
        self.open_text("Details".into(), lines.collect::<Vec<_>>().join("\n").into());
    }
}
