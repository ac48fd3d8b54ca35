//! Tests of parsing and displaying settings.

use super::values::parse_duration;
use super::*;

#[test]
fn parses_postgresql_duration_units() {
    assert_eq!(parse_duration("1500"), Some(Duration::from_millis(1500)));
    assert_eq!(parse_duration("2min"), Some(Duration::from_secs(120)));
    assert_eq!(parse_duration("soon"), None);
}

#[test]
fn rejects_unsupported_values() {
    let mut settings = Settings::new(Duration::from_secs(1), true);
    assert!(settings.set("timezone", Some("Nix/Da")).is_err());
    assert!(settings.set("datestyle", Some("Klingon")).is_err());
    assert!(settings.set("no_such_thing", Some("1")).is_err());
    assert!(settings.set("TIMEZONE", Some("utc")).is_ok());
}

#[test]
fn local_settings_end_with_the_transaction() -> Result<()> {
    let mut settings = Settings::new(Duration::from_secs(90), true);
    settings.set("application_name", Some("a"))?;
    settings.set_local("application_name", Some("b"))?;
    settings.set_local("application_name", Some("c"))?;
    settings.set_local("my.own", Some("1"))?;
    assert_eq!((settings.get("application_name")?, settings.get("MY.OWN")?), ("c", "1"));
    settings.end_local();
    assert_eq!(settings.get("application_name")?, "a");
    assert_eq!(settings.get("my.own")?, "");
    settings.set_local("application_name", Some("d"))?;
    settings.set("application_name", Some("e"))?;
    settings.end_local();
    assert_eq!((settings.get("application_name")?, settings.get("lock_timeout")?), ("e", "90s"));
    Ok(())
}

#[test]
fn role_changes_only_through_set_role() -> Result<()> {
    let mut settings = Settings::new(Duration::from_secs(1), true);
    settings.set_session_user("ann", true);
    assert!(settings.set("role", Some("bob")).is_err() && settings.set("session_authorization", Some("x")).is_err());
    settings.set_role(Some("bob"), false, true);
    settings.reset();
    assert!(settings.set("is_superuser", None).is_err() && settings.set("session_authorization", None).is_err());
    assert_eq!((&*settings.identity().current_user, settings.get("is_superuser")?), ("bob", "off"));
    settings.end_local();
    assert_eq!((&*settings.identity().current_user, settings.get("is_superuser")?), ("ann", "on"));
    let before = settings.clone();
    settings.set_role(Some("bob"), false, false);
    assert_eq!((&*settings.identity().current_user, &*settings.identity().session_user), ("bob", "ann"));
    settings.restore(&before);
    assert_eq!((&*settings.identity().current_user, settings.get("role")?), ("ann", "none"));
    Ok(())
}

#[test]
fn copies_share_the_values_of_custom_settings() -> Result<()> {
    let mut settings = Settings::new(Duration::ZERO, true);
    settings.set("app.document", Some("large"))?;
    let copy = settings.clone();
    assert!(std::ptr::eq(settings.get("app.document")?, copy.get("app.document")?));
    Ok(())
}
