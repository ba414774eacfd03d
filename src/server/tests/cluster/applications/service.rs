//! The example of a web service.

#[path = "../../../../client/examples/web_service.rs"]
#[expect(dead_code, reason = "the test calls `serve` instead of `main`")]
mod example;

use std::io::Write as _;
use std::net::TcpStream;

use super::{builder, start_in_memory};

#[tokio::test]
async fn the_web_service_keeps_sessions_and_serves_current_products() {
    let cluster = start_in_memory();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(example::serve(builder(&cluster).connect_lazy().unwrap(), listener));
    let ask = move |request: &str, cookie: &str, body: &str, status: &str| {
        let mut stream = TcpStream::connect(address).unwrap();
        let len = body.len();
        let headers = format!("cookie: {cookie}\r\ncontent-type: application/json\r\ncontent-length: {len}");
        stream
            .write_all(format!("{request} HTTP/1.0\r\n{headers}\r\n\r\n{body}").as_bytes())
            .unwrap();
        let reply = std::io::read_to_string(stream).unwrap();
        assert_eq!(reply.split(' ').nth(1), Some(status), "{request}: {reply}");
        reply
    };
    let browser = tokio::task::spawn_blocking(move || {
        let coffee = r#"{"name":"coffee","cents":500}"#;
        assert!(ask("GET /products/7", "", "", "200").contains("tea"));
        ask("GET /products/8", "", "", "404");
        ask("PUT /products/7", "", coffee, "401");
        let signed_in = ask("POST /session", "", "ada", "200");
        let cookie = signed_in
            .split([' ', ';'])
            .find(|word| word.starts_with("session="))
            .unwrap();
        for id in [7, 8] {
            ask(&format!("PUT /products/{id}"), cookie, coffee, "200");
            assert!(ask(&format!("GET /products/{id}"), "", "", "200").ends_with(coffee));
        }
        ask("DELETE /session", cookie, "", "200");
        ask("PUT /products/7", cookie, coffee, "401");
    });
    browser.await.unwrap();
}
