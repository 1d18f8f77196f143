//! Tests of endpoint choice, hedging and deadlines, against mock servers.

use super::*;
use dcache_protocol::control::{ApiError, ErrorCode};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

/// Starts a server that sends each connection the next of `responses`. Returns its address.
async fn mock_listener(responses: Vec<(u16, &'static str)>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        for (status, body) in responses {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = [0; 4096];
            let _ = stream.read(&mut request).await.unwrap();
            let head = format!("HTTP/1.1 {status} x\r\nconnection: close\r\ncontent-length: {}\r\n\r\n", body.len());
            stream.write_all((head + body).as_bytes()).await.unwrap();
        }
    });
    address
}

async fn closed_port() -> String {
    TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().to_string()
}

const EMPTY_LIST: &str = r#"{"apiVersion":"dcache/v1","kind":"NamespaceList","items":[],"warnings":[]}"#;

fn control(endpoints: &[String]) -> Control {
    Control::new(endpoints, Duration::from_secs(5)).unwrap()
}

#[tokio::test]
async fn unreachable_endpoint_falls_back_to_next() {
    let (gone, alive) = (closed_port().await, mock_listener(vec![(200, EMPTY_LIST), (200, EMPTY_LIST)]).await);
    let control = control(&[gone.clone(), alive.clone()]);
    assert_eq!(control.namespaces().await, Ok(vec![]));
    assert_eq!(control.endpoint(), format!("http://{alive}"));
    assert_eq!(control.order()[0], format!("http://{alive}"));
    assert_eq!(control.namespaces().await, Ok(vec![]));
}

#[tokio::test]
async fn unreachable_error_lists_every_endpoint() {
    let (a, b) = (closed_port().await, closed_port().await);
    let Err(Error::Unreachable { tried }) = control(&[a.clone(), b.clone()]).node().await else { panic!("reached") };
    assert_eq!(tried.iter().map(|(endpoint, _)| endpoint.clone()).collect::<Vec<_>>(), [a, b]);
    assert!(tried[0].1.contains("connection refused"), "{tried:?}");
}

#[tokio::test]
async fn version_mismatch_differs_from_malformed_response() {
    let responses = vec![
        (200, r#"{"apiVersion":"dcache/v9","kind":"Node"}"#),
        (200, "<html>"),
        (200, r#"{"apiVersion":"dcache/v1","kind":"Node"}"#),
        (500, "oops"),
        (404, r#"{"error":{"code":"NOT_FOUND","message":"no namespace named \"x\""}}"#),
    ];
    let control = control(&[mock_listener(responses).await]);
    assert!(matches!(control.node().await, Err(Error::Version { theirs, .. }) if theirs == "dcache/v9"));
    for _ in 0..3 {
        assert!(matches!(control.node().await, Err(Error::Malformed { .. })));
    }
    assert!(matches!(control.node().await, Err(Error::Api(ApiError { code: ErrorCode::NotFound, .. }))));
}

#[tokio::test]
async fn timed_out_change_has_unknown_outcome() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let control = Control::new(&[address], Duration::from_millis(100)).unwrap();
    assert!(matches!(control.node().await, Err(Error::Timeout { outcome_unknown: false, .. })));
    let change = control.delete_namespace("x", &[]).await;
    assert!(matches!(change, Err(Error::Timeout { outcome_unknown: true, .. })), "{change:?}");
}

/// Starts a listener that accepts connections and never replies, like a stopped process.
async fn silent_listener() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

#[tokio::test]
async fn hedged_read_prefers_responsive_endpoint() {
    let ((_first, first), (_second, second)) = (silent_listener().await, silent_listener().await);
    let alive = mock_listener(vec![(200, EMPTY_LIST), (200, EMPTY_LIST)]).await;
    let control = control(&[first, second, alive.clone()]);
    assert_eq!(control.namespaces().await, Ok(vec![]));
    assert_eq!(control.order()[0], format!("http://{alive}"));
    assert_eq!(control.namespaces().await, Ok(vec![]));
}

#[tokio::test]
async fn change_uses_responsive_endpoint() {
    let (_hangs, silent) = silent_listener().await;
    const GONE: &str = r#"{"error":{"code":"NOT_FOUND","message":"no namespace named \"x\""}}"#;
    let alive = mock_listener(vec![(200, "ok"), (404, GONE)]).await;
    let changed = control(&[silent, alive]).delete_namespace("x", &[]).await;
    assert!(matches!(changed, Err(Error::Api(ApiError { code: ErrorCode::NotFound, .. }))), "{changed:?}");
}

#[tokio::test]
async fn undelivered_change_has_known_outcome() {
    let ((_first, first), (_second, second)) = (silent_listener().await, silent_listener().await);
    let control = Control::new(&[first, second], Duration::from_millis(100)).unwrap();
    let change = control.delete_namespace("x", &[]).await;
    assert!(matches!(change, Err(Error::Timeout { outcome_unknown: false, .. })), "{change:?}");
}

#[test]
fn endpoints_are_normalized_or_rejected() {
    assert_eq!(base_url("127.0.0.1:7401").unwrap(), "http://127.0.0.1:7401");
    assert_eq!(base_url("http://[::1]:7401/").unwrap(), "http://[::1]:7401");
    assert_eq!(base_url("https://cache-a1:7401").unwrap(), "https://cache-a1:7401");
    assert_eq!(base_url("::1:7401").unwrap(), "http://[::1]:7401");
    for wrong in ["", "7401", "host:", "host:0", "host:70000", "ftp://host:1", "a b:1", "host/path:1"] {
        assert!(base_url(wrong).is_err(), "{wrong}");
    }
    assert!(Control::new(&[], Duration::from_secs(1)).is_err());
    let untrusted = Control::new(&["https://host:1".into()], Duration::from_secs(1));
    assert!(untrusted.is_err(), "https requires a TLS configuration");
}
