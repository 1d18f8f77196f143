//! Keyspace events: the configured filter and the queue of undelivered events. The node delivers them.
//!
//! Commands report their changes through [`crate::Context::notify`], and the engine reports expirations and evictions.
//! If nothing is listening, a report costs one relaxed load. Otherwise the event is queued, because the reporter holds
//! a stripe lock. It is delivered at the end of the request or by the next background step, within 10 ms.
//!
//! The same events drive invalidation for client-side caching.

use crate::deliveries::Deliveries;
use parking_lot::Mutex;
use std::cell::RefCell;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};

/// Maximum number of queued events. Further events are dropped, and the loss is flagged for consumers that must not
/// miss any.
const WAITING_MAX: usize = 1 << 16;

/// A class of keyspace events, corresponding to one letter of `notify-keyspace-events`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventClass(u32);

impl EventClass {
    /// Type-independent commands such as `DEL`, `EXPIRE` and `RENAME` (`g`).
    pub const GENERIC: EventClass = EventClass(1 << 2);
    /// String commands (`$`).
    pub const STRING: EventClass = EventClass(1 << 3);
    /// List commands (`l`).
    pub const LIST: EventClass = EventClass(1 << 4);
    /// Set commands (`s`).
    pub const SET: EventClass = EventClass(1 << 5);
    /// Hash commands (`h`).
    pub const HASH: EventClass = EventClass(1 << 6);
    /// Sorted set commands (`z`).
    pub const SORTED_SET: EventClass = EventClass(1 << 7);
    /// Key expirations (`x`).
    pub const EXPIRED: EventClass = EventClass(1 << 8);
    /// Key evictions (`e`).
    pub const EVICTED: EventClass = EventClass(1 << 9);
    /// Stream commands (`t`).
    pub const STREAM: EventClass = EventClass(1 << 10);
    /// Reads of a missing key (`m`). These modify nothing.
    pub const MISS: EventClass = EventClass(1 << 11);
    /// Key creations (`n`). Emitted in addition to the event of the command that created the key.
    pub const NEW: EventClass = EventClass(1 << 13);

    /// A key expired but remains as a stale value. Never published; it only invalidates client-side caches.
    pub const STALE: EventClass = EventClass(1 << 14);

    /// Returns whether events of this class indicate a modification of the key.
    pub fn is_change(self) -> bool {
        self != EventClass::MISS && self != EventClass::NEW
    }
}

const KEYSPACE: u32 = 1;
const KEYEVENT: u32 = 1 << 1;
const MISS: u32 = EventClass::MISS.0;
const MODULE: u32 = 1 << 12;
const NEW: u32 = EventClass::NEW.0;
/// The classes selected by the letter `A`.
const ALL: u32 = 0b1_0111_1111_1100;

/// The letter of each class, in the order in which Redis prints them.
const LETTERS: [(u8, u32); 11] = [
    (b'g', EventClass::GENERIC.0),
    (b'$', EventClass::STRING.0),
    (b'l', EventClass::LIST.0),
    (b's', EventClass::SET.0),
    (b'h', EventClass::HASH.0),
    (b'z', EventClass::SORTED_SET.0),
    (b'x', EventClass::EXPIRED.0),
    (b'e', EventClass::EVICTED.0),
    (b't', EventClass::STREAM.0),
    (b'd', MODULE),
    (b'n', NEW),
];
const DELIVERY_FLAGS: [(u8, u32); 3] = [(b'K', KEYSPACE), (b'E', KEYEVENT), (b'm', MISS)];

/// The parsed `notify-keyspace-events` setting: the event classes to publish and the channels to use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EventFilter(pub u32);

impl EventFilter {
    /// Parses the letters of `notify-keyspace-events`. Returns `None` if a letter is unknown.
    pub fn parse(letters: &[u8]) -> Option<EventFilter> {
        let of = |letter: &u8| match letter {
            b'A' => Some(ALL),
            letter => LETTERS.iter().chain(&DELIVERY_FLAGS).find(|(known, _)| known == letter).map(|(_, bits)| *bits),
        };
        letters.iter().map(of).try_fold(0, |all, bits| Some(all | bits?)).map(EventFilter)
    }

    /// Formats the filter as letters, in Redis's canonical order.
    pub fn letters(self) -> String {
        let classes: &[(u8, u32)] = if self.0 & ALL == ALL { &[(b'A', ALL)] } else { &LETTERS };
        let set = |(_, bits): &&(u8, u32)| self.0 & bits == *bits;
        classes.iter().chain(&DELIVERY_FLAGS).filter(set).map(|(letter, _)| char::from(*letter)).collect()
    }

    /// Returns whether the filter selects `class`.
    pub fn has(self, class: EventClass) -> bool {
        self.0 & class.0 != 0
    }

    /// Returns whether events are published on the `__keyspace@<db>__` channels (`K`).
    pub fn on_keyspace(self) -> bool {
        self.0 & KEYSPACE != 0
    }

    /// Returns whether events are published on the `__keyevent@<db>__` channels (`E`).
    pub fn on_keyevent(self) -> bool {
        self.0 & KEYEVENT != 0
    }

    fn is_anything(self) -> bool {
        self.0 & (KEYSPACE | KEYEVENT) != 0 && self.0 & !(KEYSPACE | KEYEVENT) != 0
    }
}

/// A keyspace event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyEvent {
    /// The class that filters select the event by.
    pub class: EventClass,
    /// The event name, such as `set` or `expired`.
    pub name: &'static str,
    /// The number of the key's database, as clients know it.
    pub database: u16,
    /// The affected key.
    pub key: Box<[u8]>,
    /// The client that caused the event, as in [`crate::Context::client`]. 0 if unknown.
    pub by: u64,
}

/// A reason for commands to leave the fast path. Each reason is one bit of a shared atomic word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchReason(u32);

impl WatchReason {
    /// Keyspace notifications are enabled.
    pub const PUBLISHED: WatchReason = WatchReason(1);
    /// A client of this or another node uses client-side caching (`CLIENT TRACKING`).
    pub const TRACKED: WatchReason = WatchReason(1 << 1);
    /// A client of this or another node uses `WATCH`.
    pub const WATCHED: WatchReason = WatchReason(1 << 2);
    /// A client runs `MONITOR`.
    pub const MONITORED: WatchReason = WatchReason(1 << 3);
    /// `CLIENT PAUSE` is in effect.
    pub const PAUSED: WatchReason = WatchReason(1 << 4);

    const OF_KEYS: u32 = 0b111;
    const NOTIFY_MASK: u32 = 0b11;
    const OF_REQUESTS: u32 = 0b11000;
}

/// The queue of undelivered keyspace events, and the flags that decide which events are recorded.
#[derive(Debug, Default)]
pub struct Events {
    reasons: AtomicU32,
    wanted: AtomicU32,
    has_lost: AtomicBool,
    waiting: Mutex<Vec<KeyEvent>>,
    /// The events that have been sent to other nodes.
    pub deliveries: Deliveries,
}

impl Events {
    /// Returns whether notifications, client-side caching or `WATCH` need to know about key changes.
    #[inline]
    pub fn are_watched(&self) -> bool {
        self.reasons.load(Relaxed) & WatchReason::OF_KEYS != 0
    }

    /// Returns whether events are delivered to any client, as opposed to only being counted for `WATCH`.
    #[inline]
    pub fn has_subscribers(&self) -> bool {
        self.reasons.load(Relaxed) & WatchReason::NOTIFY_MASK != 0
    }

    /// Returns whether `MONITOR` or `CLIENT PAUSE` must inspect requests before they run.
    #[inline]
    pub fn are_requests_watched(&self) -> bool {
        self.reasons.load(Relaxed) & WatchReason::OF_REQUESTS != 0
    }

    /// Returns whether `reason` for leaving the command fast path, such as `MONITOR` or `WATCH`, currently applies.
    pub fn has(&self, reason: WatchReason) -> bool {
        self.reasons.load(Relaxed) & reason.0 != 0
    }

    /// Activates or deactivates `reason`.
    pub fn set(&self, reason: WatchReason, on: bool) {
        match on {
            true => self.reasons.fetch_or(reason.0, Relaxed),
            false => self.reasons.fetch_and(!reason.0, Relaxed),
        };
    }

    /// Returns the current `notify-keyspace-events` filter.
    pub fn wanted(&self) -> EventFilter {
        EventFilter(self.wanted.load(Relaxed))
    }

    /// Sets the `notify-keyspace-events` filter.
    pub fn want(&self, wanted: EventFilter) {
        self.wanted.store(wanted.0, Relaxed);
        self.set(WatchReason::PUBLISHED, wanted.is_anything());
    }

    /// Returns whether an event of `class` would be published or would invalidate a client-side cache.
    pub fn is_of_use(&self, class: EventClass) -> bool {
        let is_published = self.has(WatchReason::PUBLISHED) && self.wanted().has(class);
        is_published || (class.is_change() && self.has(WatchReason::TRACKED))
    }

    /// Queues an event, or flags a loss if the queue is full. Safe to call under any lock, because the queue's mutex is
    /// a leaf lock.
    pub fn note(&self, event: KeyEvent) {
        let mut waiting = self.waiting.lock();
        if waiting.len() >= WAITING_MAX {
            self.has_lost.store(true, Relaxed);
            return;
        }
        waiting.push(event);
    }

    /// Like [`Events::note`], for an event of a command. Inside [`hold_back`], the event is collected instead.
    pub fn note_command(&self, event: KeyEvent) {
        HELD.with_borrow_mut(|held| match held {
            Some(held) if held.len() >= HELD_MAX => self.has_lost.store(true, Relaxed),
            Some(held) => held.push(event),
            None => self.note(event),
        });
    }

    /// Returns whether the queue is at least half full, and should be drained before more events are generated.
    pub fn are_many(&self) -> bool {
        self.waiting.lock().len() >= WAITING_MAX / 2
    }

    /// Drains the queue. Returns the events, and whether any were dropped since the last call.
    pub fn take(&self) -> (Vec<KeyEvent>, bool) {
        let events = std::mem::take(&mut *self.waiting.lock());
        (events, self.has_lost.load(Relaxed) && self.has_lost.swap(false, Relaxed))
    }
}

/// Maximum number of events that [`hold_back`] collects.
pub const HELD_MAX: usize = 1 << 22;

thread_local! {
    static HELD: RefCell<Option<Vec<KeyEvent>>> = const { RefCell::new(None) };
}

/// Runs commands that may be undone later, and appends their events to `held` instead of queuing them. Calls may
/// be nested.
pub fn hold_back<T>(held: &mut Vec<KeyEvent>, run: impl FnOnce() -> T) -> T {
    let outer = HELD.replace(Some(std::mem::take(held)));
    let result = run();
    *held = HELD.replace(outer).unwrap_or_default();
    result
}

impl KeyEvent {
    /// Returns whether this event indicates a modification of the key.
    pub fn is_change(&self) -> bool {
        self.class.is_change()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_letters_match_redis() {
        for (letters, shown) in [
            ("", ""),
            ("KEA", "AKE"),
            ("AKE", "AKE"),
            ("Egx", "gxE"),
            ("KEg$lshzxetd", "AKE"),
            ("Kmn", "nKm"),
            ("Ex", "xE"),
        ] {
            assert_eq!(
                EventFilter::parse(letters.as_bytes()).map(EventFilter::letters).as_deref(),
                Some(shown),
                "{letters}"
            );
        }
        assert_eq!(EventFilter::parse(b"Kq"), None);
        assert!(!EventFilter::parse(b"A").expect("letters").is_anything(), "no channel is selected");
        assert!(!EventFilter::parse(b"KE").expect("letters").is_anything(), "no class is selected");
    }

    #[test]
    fn queue_overflow_is_reported() {
        let events = Events::default();
        let event = KeyEvent { class: EventClass::STRING, name: "set", database: 0, key: b"k"[..].into(), by: 0 };
        (0..=WAITING_MAX).for_each(|_| events.note(event.clone()));
        let (taken, has_lost) = events.take();
        assert_eq!((taken.len(), has_lost), (WAITING_MAX, true));
        assert_eq!(events.take(), (Vec::new(), false));
    }
}
