//! The Cluster service: lists, adds, removes, promotes and updates members.
//!
//! Unlike in etcd, every new member is a learner until it has caught up, and a member has exactly one peer address.

use tonic::{Request, Response, Status};
use triune_member::api::{Consistency, Header, RequestError};
use triune_member::calls::{self, TypedCall};
use triune_member::system::MemberRecord;

use super::errors::status_of;
use super::{CallOptions, EtcdApi, NAME_HEADER, PORT_HEADER, header};
use crate::pb::etcdserverpb as pb;

#[tonic::async_trait]
impl pb::cluster_server::Cluster for EtcdApi {
    async fn member_add(
        &self,
        request: Request<pb::MemberAddRequest>,
    ) -> Result<Response<pb::MemberAddResponse>, Status> {
        let options = CallOptions::of(&request);
        let name =
            request.metadata().get(NAME_HEADER).and_then(|name| name.to_str().ok()).unwrap_or_default().to_owned();
        let pb::MemberAddRequest { peer_ur_ls, is_learner } = request.into_inner();
        let peer_addr = peer_addr(&peer_ur_ls)?;
        let call = calls::add_member(calls::NewMember { peer_addr, name, learner: is_learner });
        let (h, (added, members)) = self.call_typed(&options, call).await?;
        Ok(Response::new(pb::MemberAddResponse {
            header: header_without_revision(h),
            member: Some(member(added, self.config.peer_scheme)),
            members: list(members, self.config.peer_scheme),
        }))
    }

    async fn member_remove(
        &self,
        request: Request<pb::MemberRemoveRequest>,
    ) -> Result<Response<pb::MemberRemoveResponse>, Status> {
        let options = CallOptions::of(&request);
        let call = calls::remove_member(request.into_inner().id);
        let (header, members) = self.call_membership(&options, call).await?;
        Ok(Response::new(pb::MemberRemoveResponse { header, members }))
    }

    async fn member_update(
        &self,
        request: Request<pb::MemberUpdateRequest>,
    ) -> Result<Response<pb::MemberUpdateResponse>, Status> {
        let options = CallOptions::of(&request);
        let pb::MemberUpdateRequest { id, peer_ur_ls } = request.into_inner();
        let call = calls::update_member(id, peer_addr(&peer_ur_ls)?);
        let (header, members) = self.call_membership(&options, call).await?;
        Ok(Response::new(pb::MemberUpdateResponse { header, members }))
    }

    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> Result<Response<pb::MemberListResponse>, Status> {
        let options = CallOptions::of(&request);
        let consistency = Consistency::linearizable_if(request.into_inner().linearizable);
        let (h, members) = self.call_typed(&options, calls::list_members(consistency)).await?;
        // etcd's message has no field for the names of these members, so they are sent as metadata.
        let unstarted = members.iter().filter(|member| !member.is_started() && !member.name.is_empty());
        let names =
            Vec::from_iter(unstarted.flat_map(|member| format!("{}={}", member.member_id, member.name).parse()));
        let members = list(members, self.config.peer_scheme);
        let mut response = Response::new(pb::MemberListResponse { header: header_without_revision(h), members });
        for name in names {
            response.metadata_mut().append(NAME_HEADER, name);
        }
        for port in self.config.ports.iter().filter_map(|port| port.parse().ok()) {
            response.metadata_mut().append(PORT_HEADER, port);
        }
        Ok(response)
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> Result<Response<pb::MemberPromoteResponse>, Status> {
        let options = CallOptions::of(&request);
        let call = calls::promote_member(request.into_inner().id);
        let (header, members) = self.call_membership(&options, call).await?;
        Ok(Response::new(pb::MemberPromoteResponse { header, members }))
    }
}

impl EtcdApi {
    /// Makes a call that returns the member list.
    async fn call_membership(
        &self,
        options: &CallOptions,
        call: TypedCall<Vec<MemberRecord>>,
    ) -> Result<(Option<pb::ResponseHeader>, Vec<pb::Member>), Status> {
        let (h, members) = self.call_typed(options, call).await?;
        Ok((header_without_revision(h), list(members, self.config.peer_scheme)))
    }
}

/// As in etcd, the header of a membership response has no revision.
const fn header_without_revision(h: Header) -> Option<pb::ResponseHeader> {
    header(Header { revision: 0, ..h })
}

/// Converts the members, in the order of their ids as etcd lists them.
fn list(members: Vec<MemberRecord>, peer_scheme: &str) -> Vec<pb::Member> {
    let mut members: Vec<pb::Member> = members.into_iter().map(|record| member(record, peer_scheme)).collect();
    members.sort_by_key(|member| member.id);
    members
}

fn member(record: MemberRecord, peer_scheme: &str) -> pb::Member {
    let started = record.is_started();
    pb::Member {
        id: record.member_id,
        // etcd's clients recognise an unstarted member by its empty name.
        name: if started { record.name } else { String::new() },
        peer_ur_ls: vec![format!("{peer_scheme}://{}", record.peer_addr)],
        client_ur_ls: record.client_urls,
        // A member whose disk is being replaced (`joining_disk` is not 0) is listed as a learner.
        is_learner: record.learner || record.joining_disk != 0,
    }
}

/// The one address in etcd's list of peer URLs.
fn peer_addr(urls: &[String]) -> Result<String, Status> {
    let [url] = urls else { return Err(status_of(&RequestError::BadPeerUrl)) };
    let addr = url.strip_prefix("http://").or_else(|| url.strip_prefix("https://"));
    let addr = addr.ok_or_else(|| status_of(&RequestError::BadPeerUrl))?;
    Ok(addr.strip_suffix('/').unwrap_or(addr).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(urls: &[&str], expected: Option<&str>) {
        let urls: Vec<String> = urls.iter().map(|url| (*url).to_owned()).collect();
        assert_eq!(peer_addr(&urls).ok().as_deref(), expected, "{urls:?}");
    }

    #[test]
    fn a_member_has_one_peer_url() {
        check(&["http://10.0.0.1:2380"], Some("10.0.0.1:2380"));
        check(&["https://m3.example:2380/"], Some("m3.example:2380"));
        check(&[], None);
        check(&["http://a:1", "http://b:2"], None);
        check(&["10.0.0.1:2380"], None);
        check(&["unix:///tmp/peer"], None);
    }

    #[test]
    fn a_member_that_has_not_started_has_no_name_yet() {
        let mut record = MemberRecord::default();
        record.name = "m3".into();
        record.member_id = 7;
        record.learner = true;
        assert_eq!(member(record.clone(), "http").name, "");
        record.disk = 3;
        assert_eq!(member(record, "http").name, "m3");
    }
}
