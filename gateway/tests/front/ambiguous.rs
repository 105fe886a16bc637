//! HTTP/1.1 requests that two parsers may read differently, for `smuggling` and `chained`.

/// The request that follows each ambiguous one. It must never be parsed as a request.
pub(crate) const SECOND: &str =
    "GET /api/v1/secrets HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";

/// Requests with an ambiguous request line or headers.
pub(crate) fn headers() -> Vec<String> {
    let get = |fields: &str| format!("GET /api/v1/pods HTTP/1.1\r\nHost: x\r\n{fields}\r\n");
    let post = |fields: &str, body: &str| {
        format!("POST /api/v1/pods HTTP/1.1\r\nHost: x\r\n{fields}\r\n{body}")
    };
    vec![
        // Content-Length together with chunked encoding, and repeated or invalid lengths.
        post(
            "Content-Length: 5\r\nTransfer-Encoding: chunked\r\n",
            "0\r\n\r\n",
        ),
        post(
            "Transfer-Encoding: chunked\r\nContent-Length: 5\r\n",
            "0\r\n\r\n",
        ),
        post("Content-Length: 0\r\nContent-Length: 5\r\n", ""),
        post("Content-Length: 5\r\nContent-Length: 5\r\n", "hello"),
        post("Content-Length: 5, 5\r\n", "hello"),
        post("Content-Length: +5\r\n", "hello"),
        post("Content-Length: -1\r\n", ""),
        post("Content-Length: 0x5\r\n", "hello"),
        post("Content-Length: 5 5\r\n", "hello"),
        post("Content-Length:\r\n", ""),
        post("Content-Length: 99999999999999999999\r\n", ""),
        // Transfer encodings that only some parsers accept.
        post("Transfer-Encoding: xchunked\r\n", "0\r\n\r\n"),
        post("Transfer-Encoding: chunked, identity\r\n", "0\r\n\r\n"),
        post("Transfer-Encoding: gzip, chunked\r\n", "0\r\n\r\n"),
        post("Transfer-Encoding: identity\r\n", ""),
        post(
            "Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n",
            "0\r\n\r\n",
        ),
        post("Transfer-Encoding:\u{b}chunked\r\n", "0\r\n\r\n"),
        post("Transfer-Encoding : chunked\r\n", "0\r\n\r\n"),
        post(" Transfer-Encoding: chunked\r\n", "0\r\n\r\n"),
        "POST /a HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n".to_owned(),
        // Malformed header lines and line endings.
        get("Content-Length : 5\r\n"),
        get("A: b\r\n folded: c\r\n"),
        get("A: b\r\n\tfolded\r\n"),
        get("A: b\nContent-Length: 5\r\n"),
        get("A: b\rContent-Length: 5\r\n"),
        get("A: b\0c\r\n"),
        get("A b: c\r\n"),
        get("A(b): c\r\n"),
        get(": b\r\n"),
        get("A\r\n"),
        "GET /api/v1/pods HTTP/1.1\nHost: x\n\n".to_owned(),
        "GET /api/v1/pods HTTP/1.1\r\nHost: x\r\n\n".to_owned(),
        "\r\n\r\n\r\nGET /api/v1/pods HTTP/1.1\r\nHost: x\r\n\r\n".to_owned(),
        // Malformed request lines.
        "GET  /api/v1/pods HTTP/1.1\r\nHost: x\r\n\r\n".to_owned(),
        "GET /api/v1/pods /x HTTP/1.1\r\nHost: x\r\n\r\n".to_owned(),
        "GET\t/api/v1/pods HTTP/1.1\r\nHost: x\r\n\r\n".to_owned(),
        "GET /api/v1/pods#f HTTP/1.1\r\nHost: x\r\n\r\n".to_owned(),
        "GET /api/v1/p\u{e4} HTTP/1.1\r\nHost: x\r\n\r\n".to_owned(),
        "GET /api/v1/pods\r\nHost: x\r\n\r\n".to_owned(),
        "GET /api/v1/pods HTTP/2.0\r\nHost: x\r\n\r\n".to_owned(),
        "GET /api/v1/pods HTTP/1.2\r\nHost: x\r\n\r\n".to_owned(),
        "G@T /api/v1/pods HTTP/1.1\r\nHost: x\r\n\r\n".to_owned(),
        // A missing Host header, and repeated ones.
        "GET /api/v1/pods HTTP/1.1\r\nA: b\r\n\r\n".to_owned(),
        get("Host: y\r\n"),
        get("host: x\r\n"),
    ]
}

/// Requests with a control character or a space at several positions of a framing header.
pub(crate) fn stray_bytes() -> Vec<String> {
    let mut all = Vec::new();
    for line in [
        "#Content-Length: 05",
        "Content#Length: 05",
        "Content-Length#: 05",
        "Content-Length: 0#5",
        "#Transfer-Encoding: chunked",
        "Transfer#Encoding: chunked",
        "Transfer-Encoding#: chunked",
        "Transfer-Encoding: chun#ked",
    ] {
        for stray in ('\0'..=' ').chain(['\x7f', '\u{85}', '\u{a0}']) {
            let line = line.replace('#', &stray.to_string());
            all.push(format!(
                "POST /api/v1/pods HTTP/1.1\r\nHost: x\r\n{line}\r\n\r\n0\r\n\r\n"
            ));
        }
    }
    all
}

/// Requests with valid headers and an ambiguous chunked body.
pub(crate) fn chunks() -> Vec<String> {
    let chunked = |body: &str| {
        let headers = "POST /api/v1/pods HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n";
        format!("{headers}{body}")
    };
    let length = SECOND.len();
    vec![
        chunked("5;a=b\r\nhello\r\n0\r\n\r\n"),
        chunked("0x5\r\nhello\r\n0\r\n\r\n"),
        chunked(" 5\r\nhello\r\n0\r\n\r\n"),
        chunked("5 \r\nhello\r\n0\r\n\r\n"),
        chunked("5\nhello\r\n0\r\n\r\n"),
        chunked("5\r\nhello0\r\n\r\n"),
        chunked("5\r\nhello!\r\n0\r\n\r\n"),
        chunked("ffffffffffffffffff\r\nhello\r\n"),
        chunked("\r\n"),
        chunked("0\r\nContent-Length: 5\r\n\r\n"),
        chunked("0\r\nA: b\n\r\n"),
        chunked(&format!("{length:x}\r\n{SECOND}0\r\n\r\n")),
    ]
}
