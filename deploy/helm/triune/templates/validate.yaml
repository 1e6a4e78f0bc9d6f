{{- /*
Rejects what the schema cannot: values that conflict with each other or with the installed release. Nothing has changed at this
point. Helm renders the templates from z to a, so these messages come first.
*/}}
{{- $name := include "triune.name" . }}
{{- if not (hasKey .Values "history") }}
{{- fail "--reuse-values hides the values that this version of the chart adds; use --reset-then-reuse-values" }}
{{- end }}
{{- if not .Values.podSecurityContext }}
{{- fail "podSecurityContext is missing. For OpenShift, set only its three IDs to null" }}
{{- end }}

{{- range $source, $_ := .Values.sources }}
{{- if not (hasKey $.Values.users $source) }}
{{- fail (printf "the source %s needs a user with its name; set users.%s.permissions" $source $source) }}
{{- end }}
{{- end }}
{{- if and .Values.monitoring.enabled (hasKey .Values.users "prometheus") }}
{{- fail "monitoring.enabled adds the user prometheus; remove it from users" }}
{{- end }}
{{- if and .Values.oidc.issuer .Values.oidc.rolesClaim (not .Values.oidc.rolePrefix) }}
{{- fail "oidc.rolesClaim needs oidc.rolePrefix, such as triune-" }}
{{- end }}
{{- if and (or .Values.oidc.inCluster .Values.oidc.caSecret .Values.oidc.rolesClaim) (not .Values.oidc.issuer) }}
{{- fail "single sign-on needs oidc.issuer" }}
{{- end }}
{{- if and .Values.oidc.inCluster .Values.oidc.caSecret }}
{{- fail "oidc.inCluster trusts the CA of Kubernetes; remove oidc.caSecret" }}
{{- end }}
{{- if and .Values.serviceAccount.name .Values.serviceAccount.annotations }}
{{- fail "the chart does not change an existing service account; remove serviceAccount.name or serviceAccount.annotations" }}
{{- end }}
{{- if and .Values.external.domain (not .Values.external.sourceRanges) }}
{{- fail "external.domain needs external.sourceRanges; 0.0.0.0/0 admits everyone" }}
{{- end }}
{{- if and .Values.separateNodes .Values.affinity }}
{{- fail "affinity replaces the rule of separateNodes; set only one of them" }}
{{- end }}
{{- if and .Values.dataGroups (not .Values.membersJob) }}
{{- fail "dataGroups needs membersJob; without it, run `triune member set --data-groups` yourself" }}
{{- end }}
{{- if and .Values.restore.at (not .Values.restore.from) }}
{{- fail "restore.at needs restore.from" }}
{{- end }}
{{- if and .Values.restore.from (eq .Values.restore.from .Values.archive.url) (not .Values.restore.at) }}
{{- fail "a restore from an archive needs restore.at; `triune archive list` shows the newest time" }}
{{- end }}
{{- if and .Values.restore.from .Values.standby.url }}
{{- fail "set either restore.from or standby.url" }}
{{- end }}

{{- if or .Values.restore.from .Values.standby.url }}
{{- if gt (int .Values.replicas) 5 }}
{{- fail "a restored cluster or a standby begins with at most five members; raise replicas once it serves" }}
{{- end }}
{{- $isOwnArchive := hasPrefix .Values.archive.url (or .Values.restore.from .Values.standby.url) }}
{{- if and $isOwnArchive (hasPrefix "age1" .Values.archive.recipient) (not .Values.archive.identitySecret) }}
{{- fail "archive.recipient is set, so the data is probably encrypted; set archive.identitySecret to a Secret that has the age private key as `identity`" }}
{{- end }}
{{- if not (or .Values.rootSecret (lookup "v1" "Secret" .Release.Namespace (include "triune.rootSecret" .))) }}
{{- fail "the user root keeps its password from the original cluster; set rootSecret to a Secret that has it" }}
{{- end }}
{{- if .Release.IsInstall }}
{{- range until (int .Values.replicas) }}
{{- $claim := printf "data-%s-%d" $name . }}
{{- if lookup "v1" "PersistentVolumeClaim" $.Release.Namespace $claim }}
{{- fail (printf "a restore or a standby needs new volumes, but the claim %s exists; delete the old claims, or choose another name for the release" $claim) }}
{{- end }}
{{- end }}
{{- else if .Values.restore.from }}
{{- fail "only `helm install` restores. After a restore that failed, uninstall this release, delete its claims and install again. After one that succeeded, add --set restore.from=,restore.at=" }}
{{- end }}
{{- end }}

{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $claim := (first .spec.volumeClaimTemplates).spec }}
{{- /* Kubernetes may store a size in another unit than it was given in. */}}
{{- $size := dig "metadata" "annotations" "triune/storage-size" $claim.resources.requests.storage . }}
{{- if ne $size $.Values.storage.size }}
{{- fail (printf "Kubernetes cannot change storage.size from %s; nothing was changed. To grow a volume, edit its claim" $size) }}
{{- end }}
{{- if ne ($claim.storageClassName | default "") $.Values.storage.className }}
{{- fail "Kubernetes cannot change storage.className; nothing was changed" }}
{{- end }}
{{- if $.Values.standby.url }}
{{- if not (dig "metadata" "annotations" "triune/standby-of" "" .) }}
{{- fail "only `helm install` makes a standby; uninstall this release and delete its claims first" }}
{{- end }}
{{- if not (has (int .spec.replicas) (list 0 (int $.Values.replicas))) }}
{{- fail "replicas is fixed until the standby has been promoted and standby.url is removed" }}
{{- end }}
{{- end }}
{{- end }}
