//! A process's script threads, run in lock step with the simulation.
//!
//! A script blocks its thread during a remote call, so it needs a real one. Only one thread runs at a time: the
//! simulation gives a script thread a turn and waits until it pauses or runs out of jobs. No time passes during a turn.
//!
//! The simulation cannot observe that a thread was unparked. Paused threads therefore get a turn after each of the
//! worker's. Mutants do not apply on these threads.

use crate::net::{self, ClockSnapshot};
use crate::process::Process;
use crate::world::World;
use dcache_core::Node;
use dcache_core::script::{LuaVm, Outside, STACK_BYTES};
use dcache_node_io::data::script_threads;
use std::cell::OnceCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

pub const OUTSIDE: Outside = Outside { pause, log: |_, _| () };

thread_local! {
    /// The channels on which a script thread ends its turn and receives the next one.
    static CHANNELS: OnceCell<(Sender<State>, Receiver<ClockSnapshot>)> = const { OnceCell::new() };
}

/// Gives turns to the script threads of `process`. Threads start on demand, and end when this future is dropped.
pub fn run(process: Rc<Process>, world: Rc<World>) -> impl Future<Output = ()> {
    // A job can be submitted before the future is first polled.
    let wakeups = Arc::new(AtomicUsize::new(0));
    let (counter, wake) = (wakeups.clone(), process.scripts_due.waker());
    process.core.scripts().on_work(Arc::new(move || {
        counter.fetch_add(1, Relaxed);
        wake();
    }));
    give_turns(process, world, wakeups)
}

async fn give_turns(process: Rc<Process>, world: Rc<World>, wakeups: Arc<AtomicUsize>) {
    let mut threads: Vec<ScriptThread> = Vec::new();
    loop {
        process.scripts_due.wait().await;
        world.net.awake(process.index).await;
        threads.iter_mut().filter(|thread| thread.state == State::Paused).for_each(|thread| thread.run_turn(&process));
        for _ in 0..wakeups.swap(0, Relaxed) {
            let index = threads.iter().position(|thread| thread.state == State::Idle).unwrap_or(threads.len());
            if index == threads.len() {
                threads.push(ScriptThread::start(process.core.clone(), index));
            }
            threads[index].run_turn(&process);
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Idle,
    Paused,
}

struct ScriptThread {
    state: State,
    states: Receiver<State>,
    /// `None` only during the drop.
    running: Option<(Sender<ClockSnapshot>, JoinHandle<()>)>,
}

impl ScriptThread {
    fn start(core: Arc<Node>, index: usize) -> ScriptThread {
        let ((state_sender, states), (turns, turn_receiver)) = (channel(), channel());
        let spawned = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(move || {
            CHANNELS.with(|channels| channels.set((state_sender, turn_receiver))).expect("the thread is new");
            let mut machine = LuaVm::new(&core, index, OUTSIDE);
            while end_turn(State::Idle) {
                while machine.run_next() {}
            }
        });

        let handle = spawned.expect("the thread is spawned");
        ScriptThread { state: states.recv().expect("the thread starts"), states, running: Some((turns, handle)) }
    }

    fn run_turn(&mut self, process: &Process) {
        let Some((turns, _)) = &self.running else { return };
        turns.send(process.with(|_| net::snapshot())).expect("the thread awaits its turn");
        self.state = self.states.recv().expect("no script thread panics");
        process.with(|_| script_threads::flush_if_awaited(&process.shared));
    }
}

impl Drop for ScriptThread {
    fn drop(&mut self) {
        if let Some((turns, handle)) = self.running.take() {
            drop(turns);
            // A paused thread ends by unwinding.
            let _ = handle.join();
        }
    }
}

/// Waits for the thread's next turn. Returns `false` if its process has died.
fn end_turn(state: State) -> bool {
    CHANNELS.with(|channels| {
        let (states, turns) = channels.get().expect("a worker never blocks");
        states.send(state).is_ok() && turns.recv().map(net::freeze).is_ok()
    })
}

fn pause(_: Duration) {
    if !end_turn(State::Paused) {
        std::panic::resume_unwind(Box::new("the process has died"));
    }
}
