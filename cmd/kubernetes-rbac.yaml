# The account of gale-kubernetes, its token, and all the rights that it needs.
apiVersion: v1
kind: ServiceAccount
metadata: { name: gale, namespace: kube-system }
---
apiVersion: v1
kind: Secret
type: kubernetes.io/service-account-token
metadata:
  name: gale
  namespace: kube-system
  annotations: { kubernetes.io/service-account.name: gale }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: gale }
rules:
  - { apiGroups: [""], resources: [services, nodes], verbs: [list, watch] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch] }
  - { apiGroups: [""], resources: [services/status], verbs: [patch] }
  - { apiGroups: [""], resources: [events], verbs: [create] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: gale }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: gale }
subjects: [{ kind: ServiceAccount, name: gale, namespace: kube-system }]
---
# The instances use a Lease to notice that the one that writes is away. It has a namespace of its own, so that the
# account cannot touch the Leases of the control plane.
apiVersion: v1
kind: Namespace
metadata: { name: gale-system }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: gale, namespace: gale-system }
rules:
  - { apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, create, patch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: gale, namespace: gale-system }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: gale }
subjects: [{ kind: ServiceAccount, name: gale, namespace: kube-system }]
