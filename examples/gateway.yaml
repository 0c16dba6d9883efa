# A cluster with TLS, and two gateways for programs that use etcd's API.
#
#   kubectl get secret team-gateway-client -o jsonpath='{.data.tls\.crt}' | base64 -d > tls.crt   (and so on)
#   etcdctl --endpoints https://team-gateway.default.svc:2379 --cacert ca.crt --cert tls.crt --key tls.key put a b
apiVersion: dwcp.dev/v1alpha1
kind: DWCPCluster
metadata:
  name: team
spec:
  gateway:
    replicas: 2
