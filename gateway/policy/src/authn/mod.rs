//! Who is calling: a client certificate, a bearer token, or nobody; and with `--as`, as whom.
//!
//! The order is kube-apiserver's: whom a front proxy names, certificate, then token; the first that
//! holds wins, and a credential that does not hold is a 401 and never an anonymous caller. A token
//! is judged by its issuer's keys where these are known ([`jwt`]), else by a `TokenReview`. One
//! [`Authenticator`] belongs to one upstream cluster (or to the Kubernetes API of our own) and
//! trusts only that one's authority. It fails closed: an outage of the reviewer is a 503, never a
//! verdict.

mod attributes;
mod bearer;
mod cache;
mod client_cas;
mod flights;
mod front_proxy;
mod impersonate;
pub mod jwt;
mod limits;
mod review;
mod revoked;
mod rights;
mod token;
mod version_one;
mod x509;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, StatusCode};
use sluice_core::context::Connection;
use sluice_core::identity::UserInfo;
use sluice_core::request::RequestInfo;
use sluice_core::status::{Refusal, Stage};

use self::bearer::TOKEN_BYTES_MAX;
use self::jwt::{Local, LocalTokens};
use self::review::Unjudged;
use self::token::{Asked, No};

pub use bearer::TokenDigest;
pub use client_cas::ClientCas;
pub use front_proxy::FrontProxies;
pub use impersonate::Impersonation;
pub use review::{ReviewFuture, Reviewer, ReviewerOutage};
pub use rights::{Acting, Rights, RightsOptions};
pub use token::{Confirmation, ReviewWait, TokenReviewCounts, TokenReviews, TokenReviewsOptions};
pub use x509::{ClientAuthority, ClientAuthorityError};

/// Who a request is made by.
#[derive(Clone, Debug)]
pub struct Verdict {
    /// Whom it is made as.
    pub user: Arc<UserInfo>,
    /// With `--as`: who really makes it.
    pub impersonator: Option<Arc<UserInfo>>,
}

/// What identified a caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Credential {
    /// Nothing: the caller is anonymous.
    None,
    /// A client certificate, the caller's own or a front proxy's.
    Certificate,
    /// A bearer token that the configuration accepts by its signature alone.
    SignedToken,
    /// A bearer token that rests on a `TokenReview`, which may be minutes old. See
    /// [`Authenticator::confirm_token`].
    ReviewedToken(TokenDigest),
    /// A bearer token that could not be verified, and that only an apiserver may act on.
    UnverifiedToken,
}

/// Who may come in to one cluster, and how they are known.
pub struct Authenticator {
    front_proxies: Option<FrontProxies>,
    client_cas: Option<Arc<ClientCas>>,
    local: Option<Arc<LocalTokens>>,
    tokens: Option<Arc<TokenReviews>>,
    impersonation: Option<Arc<Impersonation>>,
    rights: Option<Arc<Rights>>,
    anonymous: Option<Arc<UserInfo>>,
    reauthenticates: bool,
}

/// What an [`Authenticator`] is made of.
#[derive(Default)]
pub struct AuthenticatorOptions {
    /// Who says in headers who calls; `None` reads no such headers.
    pub front_proxies: Option<FrontProxies>,
    /// Whose client certificates count; `None` counts none.
    pub authority: Option<Arc<ClientAuthority>>,
    /// Issuers whose bearer tokens are judged by their keys.
    pub local: Option<LocalTokens>,
    /// Who judges all other bearer tokens; `None` accepts none of them.
    pub tokens: Option<Arc<TokenReviews>>,
    /// Who judges `--as`; `None` leaves the headers to whoever serves the request.
    pub impersonation: Option<Impersonation>,
    /// Who says whether running streams are still allowed; `None` asks nobody.
    pub rights: Option<Arc<Rights>>,
    /// Whether callers who show nothing come in as `system:anonymous`.
    pub anonymous: bool,
}

impl Authenticator {
    /// Puts it together.
    #[must_use]
    pub fn new(options: AuthenticatorOptions) -> Self {
        let AuthenticatorOptions {
            front_proxies,
            authority,
            local,
            tokens,
            impersonation,
            rights,
            anonymous,
        } = options;
        let (local, impersonation) = (local.map(Arc::new), impersonation.map(Arc::new));
        let anonymous = anonymous.then(|| Arc::new(UserInfo::anonymous()));
        Authenticator {
            front_proxies,
            client_cas: authority.map(|it| Arc::new(ClientCas::new(it))),
            local,
            tokens,
            impersonation,
            rights,
            anonymous,
            reauthenticates: true,
        }
    }

    /// Sets whether streams are closed once their credential is no longer valid. On by default.
    #[must_use]
    pub fn with_reauthentication(mut self, is_on: bool) -> Self {
        self.reauthenticates = is_on;
        self
    }

    /// See [`Authenticator::with_reauthentication`].
    #[must_use]
    pub fn reauthenticates(&self) -> bool {
        self.reauthenticates
    }

    /// Goes on with the keys and verdicts of another, which judges tokens in the same way.
    pub fn keep_tokens_of(&mut self, other: &Authenticator) {
        self.local.clone_from(&other.local);
        self.tokens.clone_from(&other.tokens);
    }

    /// The CAs of client certificates, if it accepts any.
    #[must_use]
    pub fn client_cas(&self) -> Option<&Arc<ClientCas>> {
        self.client_cas.as_ref()
    }

    /// Who says whether running streams are still allowed, if anybody does.
    #[must_use]
    pub fn rights(&self) -> Option<Arc<Rights>> {
        self.rights.clone()
    }

    /// Says who a request is made by. `wall` is the present as time since the Unix epoch; what is
    /// refused is charged to `source`, the caller's address.
    ///
    /// # Errors
    /// 401 when what was shown does not hold or nothing was shown and that is not enough; 400 for
    /// impersonation headers that contradict themselves; 403 when `--as` is not allowed; 503 when
    /// nobody could be asked.
    pub async fn authenticate_from(
        &self,
        source: IpAddr,
        connection: &Connection,
        (info, headers): (&RequestInfo, &HeaderMap),
        wall: Duration,
    ) -> Result<Verdict, Refusal> {
        let user = self.caller(source, connection, headers, wall).await?;
        self.acting(user, info, headers).await
    }

    /// The second half of [`Authenticator::authenticate_from`]: as whom a known caller acts.
    #[doc(hidden)]
    pub async fn acting(
        &self,
        user: Arc<UserInfo>,
        info: &RequestInfo,
        headers: &HeaderMap,
    ) -> Result<Verdict, Refusal> {
        Ok(self.impersonate(user, info, headers).await?.0)
    }

    /// Authorizes the impersonation that `headers` ask for, if any. Also returns whether a
    /// constrained mode has allowed it.
    ///
    /// # Errors
    /// 400 for invalid headers, 403 if it is denied, and 429 or 503 if it cannot be reviewed.
    pub async fn impersonate(
        &self,
        user: Arc<UserInfo>,
        info: &RequestInfo,
        headers: &HeaderMap,
    ) -> Result<(Verdict, bool), Refusal> {
        let mut verdict = Verdict {
            user,
            impersonator: None,
        };
        let Some(impersonation) = &self.impersonation else {
            return Ok((verdict, false));
        };
        let Some(target) = impersonate::read(headers)? else {
            return Ok((verdict, false));
        };
        // Boxed, because it is rare, and large for a future that every request moves.
        let authorizing = Box::pin(impersonation.authorize(&verdict.user, target, info));
        let (acting, is_constrained) = authorizing.await?;
        verdict.impersonator = Some(std::mem::replace(&mut verdict.user, Arc::new(acting)));
        Ok((verdict, is_constrained))
    }

    /// The first half of [`Authenticator::authenticate_from`]: whose the credential is.
    #[doc(hidden)]
    pub async fn caller(
        &self,
        source: IpAddr,
        connection: &Connection,
        headers: &HeaderMap,
        wall: Duration,
    ) -> Result<Arc<UserInfo>, Refusal> {
        Ok(self.identify(source, connection, headers, wall).await?.0)
    }

    /// Authenticates the caller, without regard to impersonation.
    ///
    /// # Errors
    /// 401 for an invalid or missing credential, 429 after too many invalid tokens, and 503 if the
    /// credential cannot be verified.
    pub async fn identify(
        &self,
        source: IpAddr,
        connection: &Connection,
        headers: &HeaderMap,
        wall: Duration,
    ) -> Result<(Arc<UserInfo>, Credential), Refusal> {
        if let Some(proxies) = &self.front_proxies
            && let Some(user) = proxies
                .user(connection, headers, wall)
                .map_err(unauthorized)?
        {
            return Ok((Arc::new(user), Credential::Certificate));
        }
        let mut shown = None;
        if let Some(cas) = &self.client_cas
            && !connection.client_chain.is_empty()
        {
            let verified = match cas.trusted().await? {
                Some(it) => it.judge_once(&connection.known, &connection.client_chain, wall),
                None => Err("the apiservers accept none of the gateway's client CAs".into()),
            };
            match verified {
                Ok(user) => return Ok((user, Credential::Certificate)),
                Err(why) => shown = Some(why),
            }
        }
        if let Some(token) = bearer::find(headers).map_err(unauthorized)? {
            return Box::pin(self.bearer(source, &token, wall)).await;
        }
        match (shown, &self.anonymous) {
            (None, Some(anonymous)) => Ok((Arc::clone(anonymous), Credential::None)),
            (Some(why), _) => Err(unauthorized(&why)),
            (None, None) => Err(unauthorized("no client certificate and no bearer token")),
        }
    }

    /// Reviews the token of a [`Credential::ReviewedToken`] again, unless that was done a moment
    /// ago. Call it before acting for the caller in a way that the apiserver cannot check.
    ///
    /// # Errors
    /// 401 if the cluster no longer accepts the token, and 503 if its authenticator has failed.
    pub async fn confirm_token(
        &self,
        digest: TokenDigest,
        headers: &HeaderMap,
        wall: Duration,
        wait: ReviewWait,
    ) -> Result<Confirmation, Refusal> {
        let Some(tokens) = &self.tokens else {
            return Ok(Confirmation::Unavailable);
        };
        if tokens.is_recent(digest).await {
            return Ok(Confirmation::Recent);
        }
        let Some(token) = bearer::find(headers).map_err(unauthorized)? else {
            return Ok(Confirmation::Unavailable);
        };
        match tokens.ask_again(&token, digest, wall, wait).await {
            Some(Ok(_)) => Ok(Confirmation::Renewed),
            Some(Err(no)) => Err(turned_down(no, "the bearer token is not valid any more")),
            None => Ok(Confirmation::Unavailable),
        }
    }

    /// Records a 401 from an apiserver for this token, which then needs a new review. The 401 is
    /// no verdict, because a webhook, a kubelet or a pod may have sent it.
    pub async fn expire_token(&self, digest: TokenDigest) {
        if let Some(tokens) = &self.tokens {
            tokens.expire(digest).await;
        }
    }

    /// Authenticates by the bearer token alone; `None` if the headers have none.
    ///
    /// # Errors
    /// 401 for an invalid token, 429 after too many of them, and 503 if it cannot be verified.
    pub async fn bearer_user(
        &self,
        source: IpAddr,
        headers: &HeaderMap,
        wall: Duration,
    ) -> Result<Option<Arc<UserInfo>>, Refusal> {
        let Some(token) = bearer::find(headers).map_err(unauthorized)? else {
            return Ok(None);
        };
        let (user, credential) = Box::pin(self.bearer(source, &token, wall)).await?;
        if let Credential::ReviewedToken(digest) = credential {
            Box::pin(self.confirm_token(digest, headers, wall, ReviewWait::Brief)).await?;
        }
        Ok(Some(user))
    }

    /// The counters of its token reviews, if it makes any.
    #[must_use]
    pub fn token_review_counts(&self) -> Option<&TokenReviewCounts> {
        self.tokens.as_deref().map(TokenReviews::counts)
    }

    /// Whom a token stands for.
    async fn bearer(
        &self,
        source: IpAddr,
        token: &str,
        wall: Duration,
    ) -> Result<(Arc<UserInfo>, Credential), Refusal> {
        if token.len() > TOKEN_BYTES_MAX {
            return Err(unauthorized("the bearer token is longer than 1 MiB"));
        }
        let asked = Asked {
            token,
            digest: TokenDigest::of(token),
            source,
            wall,
        };
        let reviewed = Credential::ReviewedToken(asked.digest);
        if let Some(local) = &self.local {
            match local.judge(token, asked.digest, wall).await {
                Local::NotOurs => {}
                Local::Accepted { user, confirm } => {
                    let Some(tokens) = self.tokens.as_ref().filter(|_| confirm) else {
                        return Ok((user, Credential::SignedToken));
                    };
                    let confirmed = tokens.confirms(asked).await;
                    confirmed
                        .map_err(|no| turned_down(no, "the bearer token is not valid any more"))?;
                    return Ok((user, reviewed));
                }
                Local::Refused(why) => return Err(unauthorized(why)),
                Local::Outage(why) => {
                    let is_asked = self
                        .tokens
                        .as_ref()
                        .is_some_and(|it| it.is_asked_about(token));
                    if !is_asked || !local.may_be_reviewed(token, wall) {
                        return Err(outage(why));
                    }
                }
            }
        }
        let Some(tokens) = &self.tokens else {
            return Err(unauthorized("the bearer token's issuer is unknown"));
        };
        match tokens.judge(asked).await {
            Ok(Ok(user)) => Ok((user, reviewed)),
            Ok(Err(no)) => Err(turned_down(no, "the bearer token is not valid")),
            Err(Unjudged::Outage(why)) => Err(outage(why)),
            Err(Unjudged::TooMany(seconds)) => {
                Err(too_many("invalid or pending bearer tokens", seconds))
            }
        }
    }
}

fn turned_down(no: No, why: &str) -> Refusal {
    match no {
        No::Invalid => unauthorized(why),
        No::Undecided(sign) => outage(format_args!("behind the apiserver: {sign}")),
    }
}

/// 429: too many reviews were asked for; nothing is said about this one.
fn too_many(what: &str, seconds: u32) -> Refusal {
    let mut refusal = Refusal::new(
        Stage::Authn,
        StatusCode::TOO_MANY_REQUESTS,
        "TooManyRequests",
        format!("too many {what}; try again later"),
    );
    refusal.retry_after = Some(seconds);
    refusal
}

/// 503: what would say who the token stands for is out, and nothing is said about the token.
fn outage(why: impl std::fmt::Display) -> Refusal {
    let text = format!("the bearer token could not be verified: {why}");
    Refusal::unavailable(Stage::Authn, text)
}

/// 401 in kube-apiserver's words, with the reason for a person behind them.
fn unauthorized(why: &str) -> Refusal {
    Refusal::new(
        Stage::Authn,
        StatusCode::UNAUTHORIZED,
        "Unauthorized",
        format!("Unauthorized: {why}"),
    )
}

#[cfg(test)]
mod tests;
