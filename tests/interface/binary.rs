//! What the agent's binary is built with.

use std::process::Command;

/// `.cargo/config.toml` leaves it out, through a variable that a new version of aws-lc-sys could ignore.
#[test]
fn random_numbers_are_not_seeded_from_cpu_jitter() {
    let output = Command::new("nm")
        .arg(env!("CARGO_BIN_EXE_mysql-ha-agent"))
        .output()
        .expect("nm, from binutils, is installed");
    let symbols = String::from_utf8_lossy(&output.stdout);

    assert!(symbols.contains("RAND_bytes"), "the binary shows no symbols of aws-lc");
    assert!(
        !symbols.contains("jent_entropy_init"),
        "aws-lc was built with jitter entropy"
    );
}
