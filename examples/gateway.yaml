# A cluster with two gateways for programs that use etcd's API. In a Pod that mounts the Secret team-gateway-client:
#
#   etcdctl --endpoints https://team-gateway:2379 --cacert ca.crt --cert tls.crt --key tls.key put a b
#
# For clients outside Kubernetes, see docs/how-to/gateway.md.
apiVersion: dwcp.dev/v1alpha1
kind: DWCPCluster
metadata:
  name: team
spec:
  gateway:
    replicas: 2
