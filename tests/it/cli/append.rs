//! The appends of `firn batch`.

use firn_client::tuple::pack;
use firn_testkit::process::TestDir;
use serde_json::Value;

#[test]
fn an_append_prints_its_key_which_is_a_tuple_if_its_prefix_is_one() {
    let test_dir = TestDir::new();
    let key_of = |encoding: &str, line: &str| {
        let args = ["batch", "--data-dir", "data", "--key-encoding", encoding];
        let printed = test_dir.run_with(&args, line.as_bytes()).ok();
        let entry: Value = serde_json::from_slice(&printed).unwrap();
        entry["key"].as_str().unwrap().to_owned()
    };
    let text = r#"{"op":"append","key":"last","prefix":"mail/","value":"a"}"#;
    assert_eq!(key_of("text", text), "mail/00000000000000000001");
    let tuple = r#"{"op":"append","key":"last","prefix":"(\"mail\",)","value":"b"}"#;
    assert_eq!(
        key_of("tuple", tuple).as_bytes(),
        pack(("mail", 2)).as_bytes()
    );
}
