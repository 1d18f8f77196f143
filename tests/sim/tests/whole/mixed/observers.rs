//! The clients that receive push messages: a subscriber, a listener for keyspace events, and a client-side cache.
//!
//! While one stays connected, it must not miss anything. A node that cannot ensure that must disconnect it.
//! Planned changes to other nodes must leave the subscribers connected.

use super::driver::{Checked, Client, Driver};
use super::features::Feature;
use super::incidents::Incident;
use super::permits::Causes;
use super::reference::{EVENT_PATTERN, Event, event_in, text};
use super::unit::{Args, KeyId, Outcome, Unit, args, shorten, show};
use super::waiters::BLOCKED_AFTER;
use super::workload::{CHANNELS, Key};
use crate::net::{MS, now};
use dcache_core::ListenerKind;
use dcache_protocol::namespace::Reads;
use dcache_protocol::resp::reply::Version;
use dcache_protocol::resp::value::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::sleep;

/// The time in which a push message must arrive in a healthy cluster.
const DELIVERY_TIMEOUT: Duration = Duration::from_millis(1500);

#[derive(Default)]
pub struct Observers {
    subscriber: Option<Client>,
    /// The messages that were sent since the last audit, in order.
    sent: Vec<Message>,
    received: Vec<String>,

    listener: Option<Client>,
    expected_events: Vec<Event>,
    /// The number of expected events each time that a client had all its replies.
    awaited_events: Vec<usize>,
    received_events: Vec<Event>,
    /// The keys whose events since the last audit are not known.
    unclear: BTreeSet<String>,

    monitor: Option<Client>,
    tracker: Option<Client>,
    /// The connection to which the tracking client redirects its invalidations, if it does.
    target: Option<Client>,
    /// The contents of the keys that the tracking client has read and that have not been invalidated.
    cache: BTreeMap<KeyId, Value>,
}

struct Message {
    payload: String,
    publisher: u64,
    /// Whether the command is known to have run.
    is_certain: bool,
}

/// Returns the push messages that an observer has received, and drops it if its connection is closed.
fn take_pushes(observer: &mut Option<Client>) -> Vec<Value> {
    observer.take_if(|client| client.connection.is_closed());
    observer.as_mut().map(|client| client.connection.take_pushes()).unwrap_or_default()
}

fn has_error(reply: &Value) -> bool {
    matches!(reply, Value::Error(_)) || reply.as_slice().is_some_and(|parts| parts.iter().any(has_error))
}

impl Observers {
    /// Records the messages of a unit. If `is_calm` is set, also checks the number of their receivers.
    pub fn expect_messages(&mut self, publisher: u64, unit: &Unit, outcome: &Outcome, is_calm: bool) -> Checked {
        let mut reply = match outcome {
            Outcome::Refused(_) => return Ok(()),
            Outcome::Replied(reply) => reply.clone(),
            Outcome::Unknown => Value::Null,
        };
        let parts = unit.parts(&mut reply);

        for (at, command) in unit.commands.iter().enumerate().filter(|(_, command)| command[0] == "PUBLISH") {
            let count = parts.get(at).and_then(|(_, reply)| reply.as_integer());
            self.sent.push(Message { payload: command[2].clone(), publisher, is_certain: count.is_some() });

            let is_subscribed = self.subscriber.as_ref().is_some_and(|client| !client.connection.is_closed());
            if is_calm && matches!(parts.get(at), Some((_, Value::Error(_)))) {
                return Err(format!("a message of {unit} failed without a fault"));
            }
            if is_calm && is_subscribed && count.is_some_and(|count| count != 1) {
                return Err(format!("{unit} counted {count:?} subscribers instead of 1"));
            }
        }
        Ok(())
    }

    /// Records the keyspace events of a unit, or that they are not known.
    pub fn expect_events(&mut self, events: Option<Vec<Event>>, unit: &Unit, keys: &[Key]) {
        match events {
            Some(events) => self.expected_events.extend(events),
            None => self.unclear.extend(unit.keys.iter().map(|key| keys[*key].name.clone())),
        }
    }

    /// Records that the units so far have their replies, so that their events must precede all later ones.
    pub fn note_awaited(&mut self) {
        self.awaited_events.push(self.expected_events.len());
    }

    /// Compares the order of events across keys. Those of one pipeline may be in any order.
    fn order_problem(&self) -> Option<String> {
        let is_known = |(key, event): &&Event| !self.unclear.contains(key) && event != "expired" && event != "evicted";
        let mut received = self.received_events.iter().filter(is_known);

        let mut start = 0;
        for &end in &self.awaited_events {
            let mut expected: Vec<&Event> = self.expected_events[start..end].iter().filter(is_known).collect();
            let mut next: Vec<&Event> = received.by_ref().take(expected.len()).collect();
            expected.sort();
            next.sort();

            if expected != next {
                return Some(format!("events arrived out of order: {next:?} instead of {expected:?}"));
            }
            start = end;
        }
        None
    }

    fn message_problem(&mut self) -> Option<String> {
        let pushes = take_pushes(&mut self.subscriber);
        self.received.extend(pushes.iter().filter_map(|push| Some(text(push.as_slice()?.get(2)?))));
        self.subscriber.as_ref()?;

        let mut unclaimed: Vec<&Message> = self.sent.iter().collect();
        for payload in &self.received {
            let Some(at) = unclaimed.iter().position(|message| message.payload == *payload) else {
                return Some(format!("message {} arrived twice, or was refused", shorten(payload)));
            };
            let message = unclaimed.remove(at);
            if let Some(earlier) = unclaimed[..at].iter().find(|it| it.is_certain && it.publisher == message.publisher)
            {
                return Some(format!(
                    "message {} arrived without the earlier {}",
                    shorten(payload),
                    shorten(&earlier.payload)
                ));
            }
        }

        let lost = unclaimed.iter().find(|message| message.is_certain)?;
        Some(format!("a connected subscriber did not receive message {}", shorten(&lost.payload)))
    }

    fn event_problem(&mut self, keys: &[Key], causes: &Causes) -> Option<String> {
        self.received_events.extend(take_pushes(&mut self.listener).iter().filter_map(event_in));
        self.listener.as_ref()?;

        keys.iter().enumerate().filter(|(_, key)| !self.unclear.contains(&key.name)).find_map(|(id, key)| {
            let names = |events: &[Event]| -> Vec<String> {
                let own = events.iter().filter(|(name, _)| *name == key.name).map(|(_, event)| event.clone());
                own.filter(|event| event != "expired" && event != "evicted").collect()
            };
            let mut expected = names(&self.expected_events);
            let mut received = names(&self.received_events);

            // The new primary's events can overtake the last ones of the old primary ("Atomicity" in `transactions.md`).
            if causes.has_new_primary(id) {
                expected.sort();
                received.sort();
            }

            let same = expected.iter().zip(&received).take_while(|(one, other)| one == other).count();
            let (expected, received) = (&expected[same..], &received[same..]);
            (expected != received)
                .then(|| format!("the events of {} continue with {received:?} instead of {expected:?}", key.name))
        })
    }

    fn apply_invalidations(&mut self, keys: &[Key]) {
        let is_redirected = self.target.is_some();
        let pushes = [take_pushes(&mut self.tracker), take_pushes(&mut self.target)].concat();
        let is_broken = self.tracker.is_none() || (is_redirected && self.target.is_none());

        self.apply_pushes(&pushes, is_broken, keys);
    }

    fn apply_pushes(&mut self, pushes: &[Value], mut is_broken: bool, keys: &[Key]) {
        for push in pushes {
            match push.as_slice() {
                Some([kind, _]) if text(kind) == "tracking-redir-broken" => is_broken = true,
                Some([_, Value::Array(names)]) => {
                    self.cache.retain(|key, _| names.iter().all(|name| text(name) != keys[*key].name));
                }
                _ => self.cache.clear(),
            }
        }

        if is_broken {
            self.tracker = None;
            self.target = None;
            self.cache.clear();
        }
    }
}

impl Driver {
    /// Reads through the tracking client, and caches the keys. `writer` wakes a read that blocks.
    pub async fn fill_cache(&mut self, writer: &mut Client) -> Checked {
        self.observers.apply_invalidations(&self.workload.keys);
        let Some(mut tracker) = self.observers.tracker.take() else { return Ok(()) };
        if self.features.has(Feature::OptIn) {
            tracker.send(&[args(&["CLIENT", "CACHING", "YES"])]).await;
        }

        // The reference must speak the tracker's protocol, and only a calm cluster is sure to serve current values.
        let is_comparable = self.version == self.tracker_version() && self.causes.incidents.is_empty();
        if self.features.has(Feature::TrackedReads) && is_comparable && self.world.random(0..3) > 0 {
            return self.cache_any_read(tracker, writer).await;
        }

        let key = self.workload.any_key();
        let unit = Unit::command(args(&["DUMP", &self.workload.keys[key].name]), [key].into());
        let outcomes = self.run_units(&mut tracker, std::slice::from_ref(&unit)).await?;
        self.observers.tracker = Some(tracker);

        if let [Outcome::Replied(reply)] = &outcomes[..]
            && self.causes.spec(key).reads == Reads::Primary
        {
            self.observers.cache.insert(key, self.oracle.reference.normalized(&unit, reply.clone()));
        }
        Ok(())
    }

    /// Sends a random read. The cache records the contents of its keys, because any change must invalidate the reply.
    async fn cache_any_read(&mut self, mut tracker: Client, writer: &mut Client) -> Checked {
        let blocking = if self.features.has(Feature::Blocking) { self.workload.blocking_pair() } else { None };

        let (keys, is_cached) = if let Some((read, write)) = blocking.filter(|(waiting, _)| !waiting.writes()) {
            let keys = read.keys.clone();
            let is_woken = self.block_and_wake((&mut tracker, read), (writer, write), BLOCKED_AFTER).await?;

            // Only the invalidations that precede the reply leave it cached. A redirect target has no order with the
            // reply, so Redis requires clients to apply all of its invalidations afterwards.
            let early = std::mem::take(&mut tracker.connection.early_pushes);
            self.observers.tracker = Some(tracker);
            self.observers.apply_pushes(&early, false, &self.workload.keys);
            (keys, is_woken)
        } else {
            let read = self.workload.read();
            let outcomes = self.run_units(&mut tracker, std::slice::from_ref(&read)).await?;

            self.observers.tracker = Some(tracker);
            (read.keys, matches!(&outcomes[0], Outcome::Replied(reply) if !has_error(reply)))
        };

        if is_cached && keys.iter().all(|key| self.causes.spec(*key).reads == Reads::Primary) {
            self.observers.cache.extend(keys.into_iter().filter_map(|key| Some((key, self.oracle.contents(key)?))));
        }
        Ok(())
    }

    /// Returns the protocol of the tracking client. RESP2 has no push messages, so it needs a redirect.
    fn tracker_version(&self) -> Version {
        if self.features.has(Feature::Redirects) { self.version } else { Version::Resp3 }
    }

    /// Checks that the cache holds only current values within `timeout`.
    pub async fn check_cache(&mut self, timeout: Duration) -> Checked {
        self.until_no_problem(timeout, |driver| {
            driver.observers.apply_invalidations(&driver.workload.keys);
            let mut cached = driver.observers.cache.iter();
            let (key, contents) = cached.find(|(key, contents)| !driver.oracle.may_hold(**key, contents, now()))?;
            Some(format!("a tracking client still caches {} for {}", show(contents), driver.workload.keys[*key].name))
        })
        .await
    }

    /// Checks the observers after an audit, and connects those that are missing.
    pub async fn check_observers(&mut self, ongoing: &[Incident]) -> Checked {
        if !ongoing.is_empty() {
            return Ok(());
        }

        self.check_subscribers_are_connected()?;
        self.check_cache(DELIVERY_TIMEOUT).await?;
        self.until_no_problem(DELIVERY_TIMEOUT, |driver| driver.observers.message_problem()).await?;
        // The events of a write that was lost may or may not have been sent.
        if self.causes.is_interrupted() {
            self.observers.listener = None;
        }
        self.until_no_problem(DELIVERY_TIMEOUT, |driver| {
            driver.observers.event_problem(&driver.workload.keys, &driver.causes)
        })
        .await?;

        if self.observers.listener.is_some() {
            self.observers.order_problem().map_or(Ok(()), Err)?;
        }

        // Messages and events that may or may not come must not be taken for later ones.
        if self.observers.sent.iter().any(|message| !message.is_certain) || !self.observers.unclear.is_empty() {
            sleep(MS * 150).await;
            self.observers.message_problem().map_or(Ok(()), Err)?;
            take_pushes(&mut self.observers.listener);
        }

        self.observers.apply_invalidations(&self.workload.keys);
        let Observers { subscriber, listener, monitor, tracker, target, cache, .. } =
            std::mem::take(&mut self.observers);
        self.observers = Observers { subscriber, listener, monitor, tracker, target, cache, ..Observers::default() };
        self.connect_observers().await
    }

    /// Checks that no subscriber was disconnected, except by a fault or by a stop of its own node.
    fn check_subscribers_are_connected(&self) -> Checked {
        let incidents = &self.causes.incidents;
        if self.causes.has_fault() || incidents.contains(&Incident::FullStop) {
            return Ok(());
        }

        for client in self.observers.subscriber.iter().chain(&self.observers.listener) {
            if client.connection.is_closed() && !incidents.contains(&Incident::Restart(client.node())) {
                return Err(format!("subscriber {} was disconnected after {incidents:?}", client.id));
            }
        }
        Ok(())
    }

    async fn connect_observers(&mut self) -> Checked {
        let features = self.features;

        if features.has(Feature::Subscribers) && self.observers.subscriber.is_none() {
            let port =
                if features.has(Feature::ClusterSubscriber) { ListenerKind::Cluster } else { ListenerKind::Gateway };
            let request = args(&["SUBSCRIBE", CHANNELS[0], CHANNELS[1]]);
            self.observers.subscriber = Some(self.observer(port, Version::Resp3, request).await?.0);
        }

        if features.has(Feature::KeyEvents) && self.observers.listener.is_none() {
            let request = args(&["PSUBSCRIBE", EVENT_PATTERN]);
            self.observers.listener = Some(self.observer(ListenerKind::Gateway, Version::Resp3, request).await?.0);
        }

        take_pushes(&mut self.observers.monitor);
        if features.has(Feature::Monitor) && self.observers.monitor.is_none() {
            let (monitor, _) = self.observer(ListenerKind::Gateway, Version::Resp3, args(&["MONITOR"])).await?;
            self.observers.monitor = Some(monitor);
        }

        if features.has(Feature::Tracking) && self.observers.tracker.is_none() {
            self.connect_tracker().await?;
        }
        Ok(())
    }

    async fn connect_tracker(&mut self) -> Checked {
        let mut request = args(&["CLIENT", "TRACKING", "ON"]);
        if self.features.has(Feature::OptIn) {
            request.push("OPTIN".into());
        }
        if self.features.has(Feature::Redirects) {
            let (target, id) = self.observer(ListenerKind::Gateway, Version::Resp3, args(&["CLIENT", "ID"])).await?;
            let id = id.as_ref().and_then(Value::as_integer).ok_or("a healthy node does not reply to CLIENT ID")?;

            request.extend(["REDIRECT".into(), id.to_string()]);
            self.observers.target = Some(target);
        }

        let (tracker, reply) = self.observer(ListenerKind::Gateway, self.tracker_version(), request).await?;
        if let Some(Value::Error(error)) = reply {
            return Err(format!("a healthy cluster refuses CLIENT TRACKING: {error}"));
        }
        self.observers.tracker = Some(tracker);
        Ok(())
    }

    /// Connects to a random node and sends `request`. Returns the client and the reply.
    async fn observer(&self, port: ListenerKind, version: Version, request: Args) -> Checked<(Client, Option<Value>)> {
        let mut client = Client::connect_to(&self.world, &[], version, port).await.ok_or("no node accepts a client")?;
        let replies = client.send(std::slice::from_ref(&request)).await;
        client.connection.take_pushes();

        self.world.note(&format!("client {} at node {}, {port:?} port: {request:?}", client.id, client.node()));
        Ok((client, replies.and_then(|mut replies| replies.pop())))
    }

    async fn until_no_problem(
        &mut self,
        timeout: Duration,
        problem: impl Fn(&mut Driver) -> Option<String>,
    ) -> Checked {
        let deadline = now() + timeout;
        while let Some(problem) = problem(self) {
            if now() >= deadline {
                return Err(format!("{problem}, after {:?}", self.causes.incidents));
            }
            sleep(MS * 10).await;
        }
        Ok(())
    }
}
