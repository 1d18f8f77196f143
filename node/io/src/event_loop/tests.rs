//! Tests of scheduling, timers and socket readiness.

use super::*;
use std::io::{IoSlice, Read, Write};
use std::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;

fn run(test: impl Future<Output = io::Result<()>> + 'static) {
    let limited = async {
        tokio::select! {
            biased;
            () = sleep(Duration::from_secs(60)) => panic!("a wake-up was lost"),
            result = test => result.expect("no I/O error"),
        }
    };
    block_on(limited).expect("an event loop");
}

fn connected() -> io::Result<(LoopSocket, TcpStream)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let stream = TcpStream::connect(listener.local_addr()?)?;
    stream.set_nonblocking(true)?;
    Ok((LoopSocket::new(stream)?, listener.accept()?.0))
}

#[test]
fn end_of_stream_is_seen_after_a_short_read() {
    run(async {
        let (mut socket, mut other) = connected()?;
        assert!(socket.try_read(&mut [0; 4]).is_err());
        other.write_all(b"abcdef")?;
        drop(other);
        for length in [4, 2, 0] {
            poll_fn(|context| socket.poll_read_ready(context)).await;
            assert_eq!(socket.try_read(&mut [0; 4])?, length);
        }
        Ok(())
    });
}

#[test]
fn socket_filled_by_another_thread_becomes_writable() {
    run(async {
        let (mut socket, other) = connected()?;
        let fill = || std::iter::from_fn(|| socket.try_write(&[IoSlice::new(&[0; 4096])]).ok()).sum();
        let written: usize = std::thread::scope(|scope| scope.spawn(fill).join().expect("no panic"));
        assert!(socket.poll_write_ready(&mut Context::from_waker(Waker::noop())).is_pending());
        (&other).read_exact(&mut vec![0; written])?;
        poll_fn(|context| socket.poll_write_ready(context)).await;
        socket.try_write(&[IoSlice::new(b"x")]).map(drop)
    });
}

#[test]
fn other_threads_wake_tasks() {
    run(async {
        for number in 0..200 {
            let (sender, receiver) = oneshot::channel();
            std::thread::spawn(move || sender.send(number));
            assert_eq!(receiver.await, Ok(number));
        }
        Ok(())
    });
}

#[test]
fn timers_survive_busy_and_panicking_tasks() {
    run(async {
        spawn(async { panic!("only this task ends") });
        spawn(poll_fn(|context| {
            context.waker().wake_by_ref();
            Poll::Pending
        }));
        let (socket, _other) = connected()?;
        let busy = async {
            loop {
                poll_fn(|context| socket.poll_write_ready(context)).await;
            }
        };
        let (start, time) = (std::time::Instant::now(), Duration::from_millis(5));
        assert!(timeout(time, busy).await.is_err() && start.elapsed() >= time);
        timeout(Duration::from_secs(60), yield_now()).await?;
        Ok(())
    });
}

#[test]
fn postponed_unpark_arrives_from_idle_and_busy_loops() {
    for is_busy in [false, true] {
        run(async move {
            let (sender, mut unparked) = oneshot::channel();
            let parked = std::thread::spawn(|| {
                std::thread::park();
                sender.send(())
            });
            unpark_later(parked.thread());

            let (mut socket, mut other) = connected()?;
            while is_busy && unparked.is_empty() {
                other.write_all(b"x")?;
                poll_fn(|context| socket.poll_read_ready(context)).await;
                while socket.try_read(&mut [0; 4]).is_ok() {}
            }

            (&mut unparked).await.map_err(io::Error::other)
        });
    }
}
