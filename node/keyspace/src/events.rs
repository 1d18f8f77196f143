//! Events of keys: which are wanted, and those that are not told yet. Left out: telling them, which is the node's.
//!
//! A command says what it did to a key ([`crate::Context::notify`]); the engine says what expired or was evicted. As long
//! as nobody wants to know, that is one relaxed load. Otherwise the event waits here, since both hold a stripe's lock, and is told
//! at the end of the request or within the 10 ms until the next background step.
//!
//! The same events invalidate keys that clients keep a copy of.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};

/// Events that may wait; more are not told, and whoever must not miss one is told so.
const WAITING_MAX: usize = 1 << 16;

/// A class of events, as `notify-keyspace-events` names it by a letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventClass(u32);

impl EventClass {
    pub const GENERIC: EventClass = EventClass(1 << 2);
    pub const STRING: EventClass = EventClass(1 << 3);
    pub const LIST: EventClass = EventClass(1 << 4);
    pub const SET: EventClass = EventClass(1 << 5);
    pub const HASH: EventClass = EventClass(1 << 6);
    pub const SORTED_SET: EventClass = EventClass(1 << 7);
    pub const EXPIRED: EventClass = EventClass(1 << 8);
    pub const EVICTED: EventClass = EventClass(1 << 9);
    pub const STREAM: EventClass = EventClass(1 << 10);
    /// A key that was asked for is not there. Changes nothing.
    pub const MISS: EventClass = EventClass(1 << 11);
    /// A key is there that was not. Told beside the event that made it.
    pub const NEW: EventClass = EventClass(1 << 13);

    /// Its time is over, and it stays for a while. Never published: only clients that keep a copy are to ask again.
    pub const STALE: EventClass = EventClass(1 << 14);

    /// Whether the key is another one afterwards.
    pub fn is_change(self) -> bool {
        self != EventClass::MISS && self != EventClass::NEW
    }
}

const KEYSPACE: u32 = 1;
const KEYEVENT: u32 = 1 << 1;
const MISS: u32 = EventClass::MISS.0;
const MODULE: u32 = 1 << 12;
const NEW: u32 = EventClass::NEW.0;
/// What `A` stands for.
const ALL: u32 = 0b1_0111_1111_1100;

/// Letters of classes, in the order in which Redis writes them.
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

/// Which events are published, and on which channels.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EventFilter(pub u32);

impl EventFilter {
    /// From the letters of `notify-keyspace-events`.
    pub fn parse(letters: &[u8]) -> Option<EventFilter> {
        let of = |letter: &u8| match letter {
            b'A' => Some(ALL),
            letter => LETTERS.iter().chain(&DELIVERY_FLAGS).find(|(known, _)| known == letter).map(|(_, bits)| *bits),
        };
        letters.iter().map(of).try_fold(0, |all, bits| Some(all | bits?)).map(EventFilter)
    }

    /// The letters, as Redis writes them.
    pub fn letters(self) -> String {
        let classes: &[(u8, u32)] = if self.0 & ALL == ALL { &[(b'A', ALL)] } else { &LETTERS };
        let set = |(_, bits): &&(u8, u32)| self.0 & bits == *bits;
        classes.iter().chain(&DELIVERY_FLAGS).filter(set).map(|(letter, _)| char::from(*letter)).collect()
    }

    pub fn has(self, class: EventClass) -> bool {
        self.0 & class.0 != 0
    }

    pub fn on_keyspace(self) -> bool {
        self.0 & KEYSPACE != 0
    }

    pub fn on_keyevent(self) -> bool {
        self.0 & KEYEVENT != 0
    }

    fn is_anything(self) -> bool {
        self.0 & (KEYSPACE | KEYEVENT) != 0 && self.0 & !(KEYSPACE | KEYEVENT) != 0
    }
}

/// What happened to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyEvent {
    pub class: EventClass,
    pub name: &'static str,
    pub database: u16,
    pub key: Box<[u8]>,
    /// The client that did it, as [`crate::Context::client`] names it; 0: not known.
    pub by: u64,
}

/// Reasons to look twice, as bits of one word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchReason(u32);

impl WatchReason {
    /// Events are published.
    pub const PUBLISHED: WatchReason = WatchReason(1);
    /// Clients of this or another node keep copies of keys.
    pub const TRACKED: WatchReason = WatchReason(1 << 1);
    /// Clients watch keys, here or from other nodes, for their transactions.
    pub const WATCHED: WatchReason = WatchReason(1 << 2);
    /// Clients look on at what others run.
    pub const MONITORED: WatchReason = WatchReason(1 << 3);
    /// Clients are paused.
    pub const PAUSED: WatchReason = WatchReason(1 << 4);

    const OF_KEYS: u32 = 0b111;
    const NOTIFY_MASK: u32 = 0b11;
    const OF_REQUESTS: u32 = 0b11000;
}

/// Events that are not told yet.
#[derive(Debug, Default)]
pub struct Events {
    reasons: AtomicU32,
    wanted: AtomicU32,
    has_lost: AtomicBool,
    waiting: Mutex<Vec<KeyEvent>>,
}

impl Events {
    /// Whether anybody wants to know what happens to keys.
    #[inline]
    pub fn are_watched(&self) -> bool {
        self.reasons.load(Relaxed) & WatchReason::OF_KEYS != 0
    }

    /// Whether anybody is told of it, and it is not only counted how often keys change.
    #[inline]
    pub fn has_subscribers(&self) -> bool {
        self.reasons.load(Relaxed) & WatchReason::NOTIFY_MASK != 0
    }

    /// Whether requests are to be looked at before they run.
    #[inline]
    pub fn are_requests_watched(&self) -> bool {
        self.reasons.load(Relaxed) & WatchReason::OF_REQUESTS != 0
    }

    pub fn has(&self, reason: WatchReason) -> bool {
        self.reasons.load(Relaxed) & reason.0 != 0
    }

    pub fn set(&self, reason: WatchReason, on: bool) {
        match on {
            true => self.reasons.fetch_or(reason.0, Relaxed),
            false => self.reasons.fetch_and(!reason.0, Relaxed),
        };
    }

    pub fn wanted(&self) -> EventFilter {
        EventFilter(self.wanted.load(Relaxed))
    }

    pub fn want(&self, wanted: EventFilter) {
        self.wanted.store(wanted.0, Relaxed);
        self.set(WatchReason::PUBLISHED, wanted.is_anything());
    }

    /// Whether an event of this class has any consequence.
    pub fn is_of_use(&self, class: EventClass) -> bool {
        let is_published = self.has(WatchReason::PUBLISHED) && self.wanted().has(class);
        is_published || class.is_change() && self.has(WatchReason::TRACKED)
    }

    /// Notes what happened. May be called under any lock: this one is a leaf.
    pub fn note(&self, event: KeyEvent) {
        let mut waiting = self.waiting.lock();
        if waiting.len() >= WAITING_MAX {
            self.has_lost.store(true, Relaxed);
            return;
        }
        waiting.push(event);
    }

    /// Whether what was not told yet is to be told before more happens.
    pub fn are_many(&self) -> bool {
        self.waiting.lock().len() >= WAITING_MAX / 2
    }

    /// What was not told yet, and whether more happened than could be noted.
    pub fn take(&self) -> (Vec<KeyEvent>, bool) {
        let events = std::mem::take(&mut *self.waiting.lock());
        (events, self.has_lost.load(Relaxed) && self.has_lost.swap(false, Relaxed))
    }
}

impl KeyEvent {
    pub fn is_change(&self) -> bool {
        self.class.is_change()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn letters_are_redis_s() {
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
        assert!(!EventFilter::parse(b"A").expect("letters").is_anything(), "on no channel");
        assert!(!EventFilter::parse(b"KE").expect("letters").is_anything(), "no class");
    }

    #[test]
    fn events_beyond_the_bound_are_known_to_be_lost() {
        let events = Events::default();
        let event = KeyEvent { class: EventClass::STRING, name: "set", database: 0, key: b"k"[..].into(), by: 0 };
        (0..=WAITING_MAX).for_each(|_| events.note(event.clone()));
        let (taken, has_lost) = events.take();
        assert_eq!((taken.len(), has_lost), (WAITING_MAX, true));
        assert_eq!(events.take(), (Vec::new(), false));
    }
}
