// This module takes the name of etcd's server, so that Kubernetes' tests import our `embed` package. See tests/clients/etcd/test_upstream.py::test_kubernetes_storage.
module go.etcd.io/etcd/server/v3

go 1.26.0

require k8s.io/apiserver v0.37.2
