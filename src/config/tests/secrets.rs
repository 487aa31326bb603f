//! The three forms of a secret, and their masking in output.

use super::super::SecretOrigin;
use super::{minimal_with, read};

#[test]
fn secret_can_be_inline_or_from_a_file_or_variable() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("password");
    let path = file.to_str().unwrap();
    for (content, secret) in [
        ("from-file\n", "from-file"),
        ("from-file", "from-file"),
        (" a b \r\n", " a b "),
        ("\u{feff}x\n\n", "x"),
    ] {
        std::fs::write(&file, content).unwrap();
        let config = read(&minimal_with("password: hunter2", &format!("password_file: {path}"))).unwrap();
        assert_eq!(config.mysql.password.reveal(), secret);
        assert_eq!(config.mysql.password.origin(), &SecretOrigin::File(path.into()));
    }
    let config = read(&minimal_with("password: hunter2", "password_env: SET")).unwrap();
    assert_eq!(config.mysql.password.reveal(), "from-env");
    let config = read(&minimal_with("password: hunter2", "password: 'hunter2'")).unwrap();
    assert_eq!(config.mysql.password.reveal(), "hunter2");
}

#[test]
fn empty_secret_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let empty = dir.path().join("empty");
    std::fs::write(&empty, "\n").unwrap();
    let empty = format!("password_file: {}", empty.display());
    for (form, key, what) in [
        (
            "password_file: /nowhere/password",
            "mysql.password_file",
            "cannot be read",
        ),
        (empty.as_str(), "mysql.password_file", "is empty"),
        ("password_env: UNSET", "mysql.password_env", "not set"),
        ("password: ''", "mysql.password", "is empty"),
        ("password:", "mysql.password", "expected a string"),
        ("password: 12345", "mysql.password", "expected a string"),
        (
            "password: 1234567890123456789012345",
            "mysql.password",
            "expected a string",
        ),
    ] {
        let errors = read(&minimal_with("password: hunter2", form)).unwrap_err();
        assert_eq!(errors.errors.len(), 1, "{errors}");
        let error = &errors.errors[0];
        assert_eq!((error.line, error.key.as_str()), (Some(7), key), "{errors}");
        assert!(error.message.text().contains(what), "{errors}");
        assert!(!errors.to_string().contains("12345"), "{errors}");
    }
}

#[test]
fn overlong_replication_password_is_an_error() {
    let long = "x".repeat(33);
    let errors = read(&minimal_with("password: hunter3", &format!("password: {long}"))).unwrap_err();
    assert_eq!(
        (errors.errors[0].line, errors.errors[0].key.as_str()),
        (Some(11), "mysql.replication.password")
    );
    assert!(!errors.to_string().contains(&long), "{errors}");
    assert!(
        read(&minimal_with(
            "password: hunter3",
            &format!("password: {}", "x".repeat(32))
        ))
        .is_ok()
    );
}

#[test]
fn mistyped_password_is_not_quoted() {
    for form in [
        "{user: r, password: a,hunter4}",
        "{user: r, password:hunter4}",
        "{user: r, password: !!int hunter4}",
    ] {
        let errors = read(&minimal_with(
            "\n    user: repl\n    password: hunter3",
            &format!(" {form}"),
        ))
        .unwrap_err();
        assert!(errors.errors.iter().all(|error| error.line == Some(9)), "{errors}");
        assert!(!errors.to_string().contains("hunter4"), "{errors}");
    }
}

#[test]
fn no_output_shows_a_secret() {
    let config = read(&minimal_with("password: hunter3", "password_env: SET")).unwrap();
    for text in [format!("{config:?}"), config.masked_yaml()] {
        assert!(!text.contains("hunter2") && !text.contains("from-env"), "{text}");
    }
}
