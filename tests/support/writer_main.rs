//! The recording writer, for tests that are not written in Rust. Usage: `writer ADDRESS:PORT`
//!
//! It answers each line of its input with a line of JSON. When the input ends, it stops and answers once more.

use std::time::{Duration, SystemTime};

use support::{Writer, WriterOptions, Written};

fn print(written: &Written) {
    let gap = written.longest_gap().length().as_secs_f64();
    let acknowledged = written.acknowledged_ids();
    let error = written.first_error();
    println!(
        "{}",
        serde_json::json!({ "acknowledged": acknowledged, "longest_gap": gap, "first_error": error })
    );
}

#[tokio::main]
async fn main() {
    let address = std::env::args()
        .nth(1)
        .and_then(|text| text.parse().ok())
        .expect("the argument is ADDRESS:PORT");

    // The table may have the rows of an earlier process.
    let first_id = SystemTime::UNIX_EPOCH.elapsed().expect("the clock is set").as_secs() * 1000;
    let options = WriterOptions {
        rate: Some(50),
        timeout: Duration::from_secs(40),
        first_id,
        ..Default::default()
    };
    let writer = Writer::at(address, options);

    for _line in std::io::stdin().lines().map_while(Result::ok) {
        print(&writer.so_far());
    }
    print(&writer.stop().await);
}
