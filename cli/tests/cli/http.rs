//! Tests the HTTP API's access control and its behavior towards third-party clients.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::time::Instant;

use rustix::process::Signal;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::support::{DEADLINE, TestDir, TestNode};

/// A raw HTTP response.
#[derive(Debug)]
struct HttpResponse {
    status: u16,
    head: String,
    body: String,
}

impl HttpResponse {
    fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

/// Sends an HTTP request with exactly these headers and reads the whole response.
fn request(address: &str, line: &str, headers: &[(&str, &str)], body: &[u8]) -> HttpResponse {
    let mut response = Vec::new();
    send(address, line, headers, body)
        .read_to_end(&mut response)
        .unwrap();
    let response = String::from_utf8_lossy(&response);
    let (head, body) = response
        .split_once("\r\n\r\n")
        .unwrap_or_else(|| panic!("no response to {line}: {response:?}"));
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    HttpResponse {
        status,
        head: head.to_lowercase(),
        body: body.to_owned(),
    }
}

/// Sends a request as HTTP/1.0, so that the response is not chunked.
fn send(address: &str, line: &str, headers: &[(&str, &str)], body: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    let headers: String = headers
        .iter()
        .map(|(name, value)| format!("{name}: {value}\r\n"))
        .collect();
    let head = format!(
        "{line} HTTP/1.0\r\nContent-Length: {}\r\n{headers}\r\n",
        body.len()
    );
    stream.write_all(&[head.as_bytes(), body].concat()).unwrap();
    stream
}

/// Returns a node's HTTP address as `127.0.0.1:PORT`.
fn address(node: &TestNode) -> &str {
    node.dashboard
        .trim_start_matches("http://")
        .trim_end_matches('/')
}

/// An HTTP client with a full-access token.
struct HttpClient {
    address: String,
    token: String,
}

impl HttpClient {
    fn new(dir: &TestDir, node: &TestNode) -> Self {
        Self {
            address: address(node).into(),
            token: new_bearer_token(dir, &[]),
        }
    }

    fn headers(&self) -> [(&str, &str); 2] {
        [("Host", &self.address), ("Authorization", &self.token)]
    }

    fn request(&self, line: &str, extra_headers: &[(&str, &str)], body: &[u8]) -> HttpResponse {
        request(
            &self.address,
            line,
            &[&self.headers()[..], extra_headers].concat(),
            body,
        )
    }

    fn get(&self, path: &str) -> HttpResponse {
        self.request(&format!("GET {path}"), &[], b"")
    }

    /// Posts files as multipart form data, like `curl -F NAME=@FILE …`.
    fn post_multipart(
        &self,
        path: &str,
        extra_headers: &[(&str, &str)],
        files: &[(&str, &[u8])],
    ) -> HttpResponse {
        let mut body: Vec<u8> = Vec::new();
        for (name, bytes) in files {
            let head = format!(
                "--xyz\r\nContent-Disposition: form-data; name=\"{name}\"; filename=\"f\"\r\n\r\n"
            );
            body.extend([head.as_bytes(), bytes, b"\r\n"].concat());
        }
        body.extend(b"--xyz--\r\n");
        let kind = ("Content-Type", "multipart/form-data; boundary=xyz");
        self.request(
            &format!("POST {path}"),
            &[&[kind][..], extra_headers].concat(),
            &body,
        )
    }

    /// Waits for a job to finish and returns its final state.
    fn wait(&self, job: &Value) -> String {
        let job = self
            .get(&format!(
                "/v1/jobs/{}?wait_ms=60000",
                job["job"].as_str().unwrap()
            ))
            .json();
        job["state"].as_str().unwrap().to_owned()
    }
}

/// Submits a job file with this token, and returns the job's id.
pub(crate) fn submit_with_token(token: &str, node: &TestNode, job_file: &str) -> String {
    let client = HttpClient {
        address: address(node).into(),
        token: format!("Bearer {token}"),
    };
    client
        .request("POST /v1/jobs", &[], job_file.as_bytes())
        .json()["job"]
        .as_str()
        .unwrap()
        .to_owned()
}

/// Creates an API token and returns it as an `Authorization` header value.
fn new_bearer_token(dir: &TestDir, flags: &[&str]) -> String {
    let created = dir.swarm(&[&["token", "new"], flags].concat()).finish();
    assert_eq!(created.code, 0, "{created:?}");
    format!("Bearer {}", created.stdout.trim())
}

#[test]
fn requests_require_a_valid_token_with_sufficient_scope() {
    let dir = TestDir::new();
    let node = TestNode::start(&dir);
    let host = ("Host", address(&node));
    let status = |token: &str, line: &str| {
        request(address(&node), line, &[host, ("Authorization", token)], b"").status
    };
    for line in [
        "GET /v1/status",
        "GET /v1/nonsense",
        "POST /v1/drain",
        "DELETE /",
    ] {
        let rejected = request(address(&node), line, &[host], b"");
        assert!(
            rejected.status == 401 && rejected.head.contains("www-authenticate: bearer"),
            "{line}: {rejected:?}"
        );
    }
    let full = new_bearer_token(&dir, &["--name", "ci"]);
    let read_only = new_bearer_token(&dir, &["--read", "--for", "1d"]);
    assert_eq!(
        (
            status(&full, "GET /v1/status"),
            status(&read_only, "GET /v1/status")
        ),
        (200, 200)
    );
    assert_eq!(
        (
            status(&full, "POST /v1/gc"),
            status(&read_only, "POST /v1/gc")
        ),
        (200, 403)
    );
    for line in [
        "DELETE /v1/jobs/any",
        "POST /v1/prune",
        "POST /v1/jobs/any/delivered",
        "GET /v1/jobs/any/spec",
        "GET /v1/blobs/00",
    ] {
        assert_eq!(status(&read_only, line), 403, "{line}");
    }
    let expired = new_bearer_token(&dir, &["--for", "0s"]);
    assert_eq!(status(&expired, "GET /v1/status"), 401);
    assert_eq!(
        dir.shell("swarm token revoke $(swarm token ls -o id)")
            .finish()
            .code,
        0
    );
    assert_eq!(
        (
            status(&full, "GET /v1/status"),
            status(&read_only, "GET /v1/status")
        ),
        (401, 401)
    );
}

#[test]
fn dashboard_is_public_and_cross_site_requests_are_rejected() {
    let dir = TestDir::new();
    let node = TestNode::start(&dir);
    let host = ("Host", address(&node));
    let page = request(address(&node), "GET /", &[host], b"");
    assert!(
        page.status == 200
            && page
                .head
                .contains("content-security-policy: default-src 'none'"),
        "{page:?}"
    );
    assert_eq!(
        request(address(&node), "GET /healthz", &[host], b"").status,
        200
    );
    let opened = dir.swarm(&["ui", "--print"]).finish().stdout;
    let (opened, token) = opened.trim().split_once("#token=").unwrap();
    assert_eq!(opened, node.dashboard);
    let once = format!("Bearer {token}");
    let exchange = || {
        request(
            address(&node),
            "POST /v1/tokens/exchange",
            &[host, ("Authorization", &once)],
            b"",
        )
    };
    assert_eq!(
        request(
            address(&node),
            "GET /v1/jobs",
            &[host, ("Authorization", &once)],
            b""
        )
        .status,
        403
    );
    let token = format!("Bearer {}", exchange().json()["token"].as_str().unwrap());
    assert_eq!(
        exchange().status,
        401,
        "the token in the URL must be single-use"
    );
    let token = ("Authorization", token.as_str());
    assert_eq!(
        request(address(&node), "GET /v1/jobs", &[host, token], b"").status,
        200
    );
    for foreign in [
        ("Origin", "http://evil.example"),
        ("Sec-Fetch-Site", "cross-site"),
    ] {
        assert_eq!(
            request(address(&node), "GET /v1/jobs", &[host, token, foreign], b"").status,
            403,
            "{foreign:?}"
        );
    }
    assert_eq!(
        request(
            address(&node),
            "GET /v1/jobs",
            &[("Host", "evil.example"), token],
            b""
        )
        .status,
        403
    );
}

/// While the browser starts, any local user can read the dashboard URL from the process list.
#[cfg(target_os = "linux")]
#[test]
fn dashboard_url_only_works_for_the_requesting_user() {
    let dir = TestDir::new();
    let node = TestNode::start(&dir);
    let open_as = |variables: &[(&str, &str)]| {
        let opened = dir
            .swarm_with_env(&["ui", "--print"], variables)
            .finish()
            .stdout;
        let token = format!("Bearer {}", opened.trim().split_once("#token=").unwrap().1);
        let headers = [("Host", address(&node)), ("Authorization", &token)];
        request(address(&node), "POST /v1/tokens/exchange", &headers, b"").status
    };
    assert_eq!((open_as(&[("SUDO_UID", "4242")]), open_as(&[])), (403, 200));
}

/// A node's proof that it knows a token must cover the address that the client used. Otherwise a
/// process that took over the node's port could pose as the node to an open dashboard tab, by
/// relaying the tab's challenge to the real node.
#[test]
fn token_proof_is_bound_to_the_node_address() {
    let dir = TestDir::new();
    let node = TestNode::start(&dir);
    let sha256 = |text: String| hex::encode(Sha256::digest(text));
    let secret = sha256(new_bearer_token(&dir, &[]).replace("Bearer ", ""));
    let (name, key) = secret.split_at(32);
    let prove = |name: &str, host: &str| {
        request(
            address(&node),
            &format!("GET /proof/{name}/once"),
            &[("Host", host)],
            b"",
        )
    };
    assert_eq!(
        prove(name, address(&node)).body,
        sha256(format!("{key} once {}", address(&node)))
    );
    assert_eq!(prove(name, "127.0.0.1:1").status, 401);
    assert_eq!(
        prove(key, address(&node)).status,
        401,
        "an unknown token must be rejected"
    );
}

#[test]
fn dashboard_works_through_a_forwarded_port() {
    const TUNNEL: &str = "localhost:9000";
    let dir = TestDir::new();
    let node = TestNode::start(&dir);
    let url = dir.succeed(&["ui", "--print"]).stdout;
    let (_, once) = url.trim().split_once("#token=").unwrap();
    let ask = |line: &str, token: &str, origin: &str| {
        let (bearer, origin) = (format!("Bearer {token}"), format!("http://{origin}"));
        let headers = [
            ("Host", TUNNEL),
            ("Origin", &origin),
            ("Authorization", &bearer),
        ];
        request(address(&node), line, &headers, b"")
    };
    let proof_status = |token: &str| {
        let name = &hex::encode(Sha256::digest(token))[..32];
        ask(&format!("GET /proof/{name}/nonce"), "", TUNNEL).status
    };

    assert_eq!(proof_status(once), 200);
    let session = ask("POST /v1/tokens/exchange", once, TUNNEL).json();
    let token = session["token"].as_str().unwrap();
    assert_eq!(proof_status(token), 200);
    assert_eq!(ask("GET /v1/status", token, TUNNEL).status, 200);
    assert_eq!(ask("GET /v1/status", token, "localhost:3000").status, 403);
}

#[test]
fn node_reports_which_user_took_its_http_port() {
    let dir = TestDir::new();
    let node = TestNode::start_with(&dir, &["--http", "127.0.0.1:0"]);
    let before = address(&node).to_owned();
    node.stop_gracefully();
    let _thief = TcpListener::bind(&before).unwrap();
    let node = TestNode::start(&dir);
    assert_ne!(address(&node), before);
    node.signal(Signal::TERM);
    let output = node.process.finish().stderr;
    let port = before.split(':').nth(1).unwrap();
    assert!(
        output.contains(&format!("previous HTTP port {port} is in use by user ")),
        "{output}"
    );
}

#[test]
fn http_port_is_reused_after_restart_and_can_be_disabled() {
    let dir = TestDir::new();
    // Use an ephemeral port, to avoid conflicts with other tests.
    let node = TestNode::start_with(&dir, &["--http", "127.0.0.1:0"]);
    let before = node.dashboard.clone();
    node.stop_gracefully();
    let node = TestNode::start(&dir);
    assert_eq!(node.dashboard, before);
    node.stop_gracefully();
    let _node = TestNode::start_with(&dir, &["--http", "off"]);
    let rejected = dir.swarm(&["ui", "--print"]).finish();
    assert_eq!(rejected.code, 5, "{rejected:?}");
}

/// Iterates over the OpenAPI document, so new routes are covered automatically.
#[test]
fn every_route_is_documented_and_requires_authentication() {
    let dir = TestDir::new();
    let node = TestNode::start(&dir);
    let client = HttpClient::new(&dir, &node);
    let document = client.get("/v1/openapi.json").json();
    let (mut routes, [host, token]) = (0, client.headers());
    for (path, methods) in document["paths"].as_object().unwrap() {
        let path = path.replace(['{', '}'], "");
        for method in methods.as_object().unwrap().keys() {
            let line = format!("{} {path}", method.to_uppercase());
            let status =
                |headers: &[(&str, &str)]| request(address(&node), &line, headers, b"").status;
            assert_eq!(status(&[host]), 401, "{line}");
            assert_eq!(
                status(&[host, ("Authorization", "Bearer swarm_0")]),
                401,
                "{line}"
            );
            assert_eq!(status(&[("Host", "evil.example"), token]), 403, "{line}");
            assert_eq!(
                status(&[host, token, ("Origin", "http://evil.example")]),
                403,
                "{line}"
            );
            routes += 1;
        }
    }
    assert!(routes > 40, "{routes} routes are described");
    let text = document.to_string();
    let referred = text
        .split("\"$ref\":\"#")
        .skip(1)
        .map(|rest| rest.split('"').next().unwrap());
    for pointer in referred.collect::<BTreeSet<_>>() {
        assert!(document.pointer(pointer).is_some(), "{pointer}");
    }
}

#[test]
fn multipart_job_runs_and_outputs_are_served_by_path() {
    let dir = TestDir::new();
    let node = TestNode::start(&dir);
    let client = HttpClient::new(&dir, &node);
    let [hello, file] = ["hello.wasm", "file.wasm"].map(|name| fs::read(dir.path(name)).unwrap());
    let job = b"name = \"sent\"\n[task.hello]\nwasm = \"bin/hello.wasm\"\narray = \"0..2\"\n\
                [task.make]\nwasm = \"file.wasm\"\noutputs = [\"made.txt\"]\n\
                [task.each]\nwasm = \"file.wasm\"\nmatrix = { x = [\"made\"] }\noutputs = [\"{{ x }}.txt\"]\n";
    let files: [(&str, &[u8]); 3] = [
        ("job", job),
        ("bin/hello.wasm", &hello),
        ("file.wasm", &file),
    ];
    let planned = client
        .post_multipart("/v1/jobs?plan=true", &[], &files)
        .json();
    assert_eq!(planned["tasks"], 4, "{planned}");
    let sent = client.post_multipart("/v1/jobs", &[], &files);
    assert_eq!(sent.status, 200, "{sent:?}");
    let job = sent.json();
    assert_eq!(client.wait(&job), "done");

    let path = format!("/v1/jobs/{}", job["id"].as_str().unwrap());
    assert_eq!(
        client.get(&format!("{path}/logs?follow=true")).body,
        "hello\nhello\n"
    );
    let output_path = format!("{path}/outputs/make/made.txt");
    assert_eq!(client.get(&output_path).body, "made\n");
    let part = client.request(
        &format!("GET {output_path}"),
        &[("Range", "bytes=1-2")],
        b"",
    );
    assert_eq!((part.status, part.body.as_str()), (206, "ad"), "{part:?}");
    assert!(part.head.contains("content-range: bytes 1-2/5"), "{part:?}");
    assert_eq!(
        client.get(&format!("{path}/outputs/each/made.txt")).body,
        "made\n"
    );
    assert_eq!(
        client.get(&format!("{path}/outputs/make/other.txt")).status,
        404
    );
    fs::write(
        dir.path("outputs.tar"),
        client.get(&format!("{path}/outputs.tar")).body,
    )
    .unwrap();
    let unpacked = Command::new("tar")
        .args(["-xf", "outputs.tar"])
        .current_dir(dir.path(""))
        .status()
        .unwrap();
    assert!(
        unpacked.success()
            && dir.read("make/made.txt") + &dir.read("each/made.txt") == "made\nmade\n"
    );
}

#[test]
fn exclude_leaves_out_only_the_uploaded_files_that_match() {
    let dir = TestDir::new();
    let node = TestNode::start(&dir);
    let hello = fs::read(dir.path("hello.wasm")).unwrap();
    let job = b"name = \"sent\"\n[task.hello]\nwasm = \"hello.wasm\"\n\
                inputs.data = { dir = \"in\", exclude = [\"*.db\"] }\n";
    let files: [(&str, &[u8]); 5] = [
        ("job", job),
        ("hello.wasm", &hello),
        ("in/a.txt", b"text"),
        ("in/b.db", b"rows"),
        ("in/b.db-wal", b"more rows"),
    ];

    let planned = HttpClient::new(&dir, &node)
        .post_multipart("/v1/jobs?plan=true", &[], &files)
        .json();

    let sent = Vec::from_iter(planned["files"].as_object().unwrap().keys());
    assert_eq!(sent, ["in/a.txt", "in/b.db-wal"], "{planned}");
}

#[test]
fn packed_outputs_are_served_as_files() {
    let dir = TestDir::closed();
    let node = TestNode::start(&dir);
    if !dir.has_command_sandbox() {
        return;
    }
    let script = "for i in $(seq 1001); do echo file $i > $i; done";
    let job = format!("name = 'many'\n[task.make]\ncommand = ['sh', '-c', '{script}']\n");
    dir.write("job.toml", &job);
    let id = dir.succeed(&["submit", "job.toml", "--wait"]).stdout;
    let outputs = format!("/v1/jobs/{}/outputs", id.trim());
    let client = HttpClient::new(&dir, &node);

    assert_eq!(
        client.get(&format!("{outputs}/make/500")).body,
        "file 500\n"
    );
    let line = format!("GET {outputs}/make/500");
    let part = client.request(&line, &[("Range", "bytes=5-")], b"");
    assert_eq!(
        (part.status, part.body.as_str()),
        (206, "500\n"),
        "{part:?}"
    );
    assert!(part.head.contains("content-range: bytes 5-8/9"), "{part:?}");
    dir.write("all.tar", &client.get(&format!("{outputs}.tar")).body);
    let unpacked = dir.shell("tar -xf all.tar && ls -A make | wc -l && cat make/1001");
    assert_eq!(unpacked.finish().stdout, "1001\nfile 1001\n");
}

#[test]
fn api_and_cli_report_the_same_job_file_diagnostics() {
    let dir = TestDir::new();
    let node = TestNode::start(&dir);
    let client = HttpClient::new(&dir, &node);
    let text = "name = \"bad\"\n[task.x]\nwsam = \"hello.wasm\"\n";
    dir.write("job.toml", text);
    let output = dir
        .swarm(&["validate", "job.toml", "-o", "json"])
        .finish()
        .json();
    let rejected = client.request(
        "POST /v1/jobs",
        &[("Content-Type", "text/toml")],
        text.as_bytes(),
    );
    assert!(
        rejected.status == 422 && rejected.head.contains("application/problem+json"),
        "{rejected:?}"
    );
    let rejected = rejected.json();
    assert_eq!(
        (&rejected["errors"], &rejected["code"]),
        (&output["items"][0]["errors"], &json!("invalid"))
    );
    assert!(
        rejected["status"] == 422 && rejected["errors"][0]["line"].is_u64(),
        "{rejected}"
    );
    // An API client must not be able to read files on the node's machine.
    let data = dir.data_dir().display().to_string();
    for path in [format!("{data}/identity.key"), "../hello.wasm".into()] {
        let text =
            json!({ "name": "spy", "task": { "x": { "wasm": "a.wasm", "inputs": { "key": { "file": path } } } } })
                .to_string();
        let rejected = client
            .request(
                "POST /v1/jobs",
                &[("Content-Type", "application/json")],
                text.as_bytes(),
            )
            .json();
        assert!(
            rejected["detail"]
                .as_str()
                .unwrap()
                .contains("is outside the files uploaded with the job file"),
            "{rejected}"
        );
    }
    let rejected = client.get("/v1/jobs/x/running?stage=many");
    assert!(
        rejected.status == 400
            && rejected.json()["detail"]
                .as_str()
                .unwrap()
                .contains("stage"),
        "{rejected:?}"
    );
}

#[test]
fn job_in_a_form_may_be_json_and_its_errors_have_key_paths() {
    let dir = TestDir::new();
    let node = TestNode::start(&dir);
    let client = HttpClient::new(&dir, &node);
    let module = fs::read(dir.path("hello.wasm")).unwrap();
    let submit = |timeout: &str| {
        let job =
            json!({ "name": "json", "task": { "x": { "wasm": "x.wasm", "timeout": timeout } } });
        let parts = format!(
            "--xyz\r\nContent-Disposition: form-data; name=\"job\"\r\nContent-Type: application/json\r\n\r\n{job}\r\n\
             --xyz\r\nContent-Disposition: form-data; name=\"x.wasm\"\r\n\r\n"
        );
        let body = [parts.as_bytes(), &module, b"\r\n--xyz--\r\n"].concat();
        client
            .request(
                "POST /v1/jobs",
                &[("Content-Type", "multipart/form-data; boundary=xyz")],
                &body,
            )
            .json()
    };
    let rejected = submit("soon");
    assert_eq!(
        rejected["errors"][0]["key_path"],
        json!(["task", "x", "timeout"]),
        "{rejected}"
    );
    let submitted = submit("1m");
    assert_eq!(client.wait(&submitted), "done");
    let source = dir
        .swarm(&["show", submitted["job"].as_str().unwrap(), "--spec"])
        .finish()
        .stdout;
    assert_eq!(
        source,
        "name = \"json\"\n\n[task.x]\ntimeout = \"1m\"\nwasm = \"x.wasm\"\n"
    );
}

#[test]
fn idempotency_key_deduplicates_submissions() {
    let dir = TestDir::new();
    let node = TestNode::start(&dir);
    let client = HttpClient::new(&dir, &node);
    let hello = fs::read(dir.path("hello.wasm")).unwrap();
    let files: [(&str, &[u8]); 2] = [
        ("job", b"name = \"once\"\n[task.x]\nwasm = \"x.wasm\"\n"),
        ("x.wasm", &hello),
    ];
    let submit = |key: &str| {
        client
            .post_multipart("/v1/jobs", &[("Idempotency-Key", key)], &files)
            .json()["job"]
            .clone()
    };
    let jobs: BTreeSet<String> = std::thread::scope(|scope| {
        let clients: Vec<_> = (0..20)
            .map(|_| scope.spawn(|| [(); 50].map(|()| submit("nightly").to_string())))
            .collect();
        clients
            .into_iter()
            .flat_map(|client| client.join().unwrap())
            .collect()
    });
    assert_eq!(jobs.len(), 1, "{jobs:?}");
    assert!(!jobs.contains(&submit("weekly").to_string()));
    let other_job = b"name = 'once'\n[task.x]\nwasm = 'x.wasm'\nargs = ['other']\n";
    let other_module = [&hello[..], b"\0\x02\x01x"].concat(); // adds a custom section
    for changed in [
        [("job", &other_job[..]), files[1]],
        [files[0], ("x.wasm", &other_module)],
    ] {
        let response =
            client.post_multipart("/v1/jobs", &[("Idempotency-Key", "nightly")], &changed);
        assert_eq!(response.status, 422);
        assert!(
            response
                .json()
                .to_string()
                .contains("already used for a different job")
        );
    }
    assert_eq!(
        client.get("/v1/jobs").json()["items"]
            .as_array()
            .unwrap()
            .len(),
        2
    );
}

#[test]
fn event_stream_resumes_after_last_event_id() {
    let dir = TestDir::new();
    let node = TestNode::start(&dir);
    let client = HttpClient::new(&dir, &node);
    assert_eq!(dir.swarm(&["module", "run", "hello.wasm"]).finish().code, 0);
    let events = |count: usize, seen: &[(&str, &str)]| {
        let headers = [
            &client.headers()[..],
            &[("Accept", "text/event-stream")],
            seen,
        ]
        .concat();
        let stream = BufReader::new(send(
            address(&node),
            "GET /v1/jobs/@last/events",
            &headers,
            b"",
        ));
        let data = stream
            .lines()
            .map(Result::unwrap)
            .filter_map(|line| Some(line.strip_prefix("data: ")?.to_owned()));
        data.map(|data| serde_json::from_str::<Value>(&data).unwrap())
            .take(count)
            .collect::<Vec<_>>()
    };
    let first = events(2, &[]);
    assert_eq!(first[0]["kind"], "job_known", "{first:?}");
    assert_eq!(
        events(1, &[("Last-Event-ID", &first[0]["seq"].to_string())])[0],
        first[1]
    );
    assert_eq!(events(1, &[("Last-Event-ID", "1")])[0]["kind"], "gap");
}

#[test]
fn grafana_dashboard_only_uses_exported_metrics() {
    let dir = TestDir::new();
    let node = TestNode::start(&dir);
    let client = HttpClient::new(&dir, &node);
    assert_eq!(dir.swarm(&["module", "run", "hello.wasm"]).finish().code, 0);
    let metrics = client.get("/metrics").body;
    assert!(
        metrics.contains("swarm_task_attempts_total{status=\"done\"} 1\n"),
        "{metrics}"
    );
    let dashboard =
        fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/grafana.json")).unwrap();
    let dashboard: Value = serde_json::from_str(&dashboard).unwrap();
    let targets = dashboard["panels"]
        .as_array()
        .unwrap()
        .iter()
        .flat_map(|panel| panel["targets"].as_array().unwrap());
    let mut names = BTreeSet::new();
    for target in targets {
        let tokens = target["expr"]
            .as_str()
            .unwrap()
            .split(|c: char| !c.is_alphanumeric() && c != '_');
        names.extend(
            tokens.filter(|word| word.starts_with("swarm_") || word.starts_with("libp2p_")),
        );
    }
    assert!(names.len() > 8, "{names:?}");
    for name in names {
        assert!(
            metrics.lines().any(|line| line.starts_with(name)),
            "metric {name} is missing from\n{metrics}"
        );
    }
    // Metric cardinality must not grow with the number of jobs.
    let series = |metrics: &str| -> BTreeSet<String> {
        let values = metrics
            .lines()
            .filter_map(|line| line.rsplit_once(' '))
            .map(|(series, _)| series.to_owned());
        values
            .filter(|series| series.starts_with("swarm_"))
            .collect()
    };
    for _ in 0..3 {
        assert_eq!(dir.swarm(&["module", "run", "hello.wasm"]).finish().code, 0);
    }
    assert_eq!(series(&client.get("/metrics").body), series(&metrics));
}

#[test]
fn task_runs_are_visible_from_every_node() {
    let [dir_a, dir_b] = [(); 2].map(|()| TestDir::new());
    let first = TestNode::start(&dir_a);
    let second = TestNode::join(&dir_b, &first.listen[0]);
    assert_eq!(
        dir_b.swarm(&["module", "run", "hello.wasm"]).finish().code,
        0
    );
    let tasks_seen = |client: &HttpClient| -> u64 {
        let response = client.get("/v1/runs").json();
        let nodes = response["items"].as_array().unwrap().iter();
        nodes
            .flat_map(|node| node["runs"].as_array().unwrap())
            .map(|run| run["tasks"].as_u64().unwrap())
            .sum()
    };
    let until = Instant::now() + DEADLINE;
    for client in [
        HttpClient::new(&dir_a, &first),
        HttpClient::new(&dir_b, &second),
    ] {
        // Retry, because a peer that responds too slowly is omitted from the response.
        while tasks_seen(&client) != 1 {
            assert!(Instant::now() < until, "{:?}", client.get("/v1/runs"));
        }
        assert_eq!(
            client.get("/v1/jobs?state=failed,running").json()["items"],
            json!([])
        );
        assert_eq!(
            client.get("/v1/jobs?state=done&name=hello").json()["items"][0]["state"],
            "done"
        );
    }
}
