//! Logins with passwords, and their tokens. `node/tests/operate/users.rs` tests the ports.

use std::net::Ipv4Addr;

use triune_member::host::LocalCluster;

use super::*;

const FROM: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

fn password(text: &str) -> Password {
    Password::from_sha256(passwords::sha256(text.as_bytes()).as_ref())
}

async fn cluster(settings: fn() -> AuthSettings) -> LocalCluster<Logins> {
    let cluster = LocalCluster::start(async move |host| {
        let logins = Logins::new(Arc::clone(host.member_client()), settings());
        host.spawn(logins.clone().run());
        Ok(logins)
    });
    cluster.await.unwrap()
}

#[test]
fn required_authentication_denies_everyone_until_it_is_on() {
    for is_required in [true, false] {
        let settings = AuthSettings { root_password: is_required.then(Password::default), ..AuthSettings::default() };
        let state = State::new(settings, 1);
        assert!(!state.is_ready());
        assert_eq!(state.accounts.borrow().is_enabled(), is_required);

        let users = vec![User { name: "anna".into(), ..User::default() }];
        state.deliver(UserEvent::Accounts(Accounts::new(true, 1, users, Vec::new()).into()));
        assert!(state.accounts.borrow().user("anna").is_some());
    }
}

#[tokio::test]
async fn only_an_enabled_user_with_the_right_password_logs_in() {
    let cluster = cluster(AuthSettings::default).await;
    let logins = &cluster.client(0);
    logins.ready().await;
    for (name, disabled) in [("anna", false), ("bert", true)] {
        let user = User { name: name.into(), passwords: vec![password("right")], disabled, ..User::default() };
        logins.change(&Principal::default(), Op::PutUser(user.into())).await.unwrap();
    }
    assert_eq!(logins.login(FROM, b"anna", b"right").await.unwrap().name, "anna");
    assert_eq!(logins.login(FROM, b"anna", b"wrong").await, Err(AuthError::Failed));
    assert_eq!(logins.login(FROM, b"bert", b"right").await, Err(AuthError::Failed));
    assert_eq!(logins.login(FROM, b"unknown", b"right").await, Err(AuthError::Failed));
    assert_eq!(logins.failures(), 3);
    cluster.stop().await;
}

#[tokio::test]
async fn a_jwt_represents_its_login_and_expires() {
    let cluster =
        cluster(|| AuthSettings { jwt: JwtKey::new("HS256", &[7; 32]).ok(), ..AuthSettings::default() }).await;
    let logins = &cluster.client(0);
    let principal = Principal::local("anna".into(), 1);
    let token = logins.issue_token(principal.clone()).await.unwrap().1;
    assert_eq!(logins.find_token(token.as_bytes()), Some(principal));

    let mut later = logins.member_client.clock.now();
    later.log_ms += 2 * logins.state.tokens.ttl_ms;
    assert_eq!(logins.state.tokens.find(token.as_bytes(), later), None);
    cluster.stop().await;
}

#[tokio::test]
async fn each_login_catches_up_and_a_denial_is_not_final_before_the_copy_is_ready() {
    let cluster = cluster(AuthSettings::default).await;
    // Nothing runs these, so they never become ready.
    let logins = Logins::new(Arc::clone(cluster.member_client(0)), AuthSettings::default());
    for _ in 0..2 {
        let called = Instant::now();
        assert_eq!(logins.login(FROM, b"anna", b"right").await, Err(AuthError::NotReady));
        assert!(*logins.state.caught_up.lock().await >= Some(called));
    }
    assert_eq!(logins.failures(), 0);
    cluster.stop().await;
}
