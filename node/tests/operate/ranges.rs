//! Responses of several MiB arrive intact, on every path that encodes them.

use futures_util::TryStreamExt as _;
use prost::Message as _;
use triune_kv::pb::etcdserverpb::kv_client::KvClient;
use triune_kv::pb::etcdserverpb::{DeleteRangeRequest, RangeRequest, RangeResponse};

use super::connections::with_member;
use super::put;

#[test]
fn a_range_stream_merges_to_the_response_of_range() {
    with_member(async |_, channel| {
        for n in 0..30 {
            put(&channel, &format!("k{:02}", n * 7 % 30), &[n; 100_000]).await.unwrap();
        }
        let mut kv = KvClient::new(channel);
        let all = RangeRequest { key: "k".into(), range_end: "l".into(), ..RangeRequest::default() };
        let by_creation = RangeRequest { sort_target: 2, ..all.clone() };
        let too_large = kv.range_stream(by_creation.clone()).await.unwrap_err();
        assert_eq!(too_large.code(), tonic::Code::Unimplemented);
        for (request, pairs) in [
            (RangeRequest { keys_only: true, ..by_creation }, 30),
            (all.clone(), 30),
            (RangeRequest { limit: 12, ..all.clone() }, 12),
            (RangeRequest { revision: 11, ..all.clone() }, 10),
            (RangeRequest { sort_order: 1, min_mod_revision: 12, ..all.clone() }, 20),
            (RangeRequest { count_only: true, ..all.clone() }, 0),
            (RangeRequest { key: "missing".into(), ..RangeRequest::default() }, 0),
        ] {
            let whole = kv.range(request.clone()).await.unwrap().into_inner();
            assert_eq!(whole.kvs.len(), pairs, "{request:?}");
            let stream = kv.range_stream(request.clone()).await.unwrap().into_inner();
            let chunks: Vec<_> = stream.map_ok(|chunk| chunk.range_response.unwrap()).try_collect().await.unwrap();
            let mut merged = RangeResponse::default();
            for chunk in chunks {
                assert_eq!((merged.header, merged.count, merged.more), (None, 0, false), "only in the last chunk");
                assert!(chunk.encoded_len() < 400_000);
                merged.merge(&chunk.encode_to_vec()[..]).unwrap();
            }
            let answer = |r: RangeResponse| (r.header.unwrap().revision, r.kvs, r.count, r.more);
            assert!(answer(merged) == answer(whole), "{request:?}");
        }

        let listed = kv.range(all.clone()).await.unwrap().into_inner().kvs;
        let deletion = DeleteRangeRequest { key: all.key, range_end: all.range_end, prev_kv: true };
        assert!(kv.delete_range(deletion).await.unwrap().into_inner().prev_kvs == listed);
    });
}
