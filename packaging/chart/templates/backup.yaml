{{- if (.Values.backup).enabled }}
{{- $labels := include "labels" (list $ "backup") }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ .Release.Name }}-backups
  labels: {{- $labels | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
spec: {{ (include "claim" .Values.backup.storage | fromYamlArray | first).spec | toJson }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name }}-backup
  labels: {{- $labels | nindent 4 }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      template:
        metadata:
          labels: {{- $labels | nindent 12 }}
        spec:
          {{- include "pod" (list $ 999 "preferred" "backup") | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: mysqldump
              image: {{ .Values.mysql.image.repository }}:{{ .Values.mysql.image.tag }}
              {{- include "unprivileged" . | nindent 14 }}
              resources: {{ toJson .Values.backup.resources }}
              command:
                - bash
                - -euc
                - |
                  set -o pipefail
                  cd /backups
                  # Left by a job that failed. One that runs beside this one then fails too.
                  rm -f .*.partial
                  is_replica() (exec 3<> "/dev/tcp/$1/8008" && printf 'GET /replica HTTP/1.0\r\n\r\n' >&3 && grep -q '^HTTP.* 200' <&3)
                  for number in $(seq {{ sub (int .Values.members) 1 }} -1 0) none; do
                      [ $number != none ] || { echo "no replica is up to date" >&2; exit 1; }
                      host={{ .Release.Name }}-$number.{{ .Release.Name }}.{{ include "domain" . }}
                      ! is_replica $host || break
                  done
                  echo "dumping $host"
                  mysqldump --defaults-file=<(printf '[client]\nuser=root\npassword="%s"\n' "$(< /secrets/root-password)") \
                      --host=$host {{ if .Values.tls.enabled }}--ssl-mode=VERIFY_CA --ssl-ca=/secrets/ca.crt {{ end }}\
                      --all-databases --routines --events --single-transaction --set-gtid-purged=ON | gzip > ".$HOSTNAME.partial"
                  sync ".$HOSTNAME.partial"
                  mv -v ".$HOSTNAME.partial" "$(date -u +%Y%m%dT%H%M%SZ).sql.gz"
                  printf '%s\n' [0-9]*Z.sql.gz | head -n -{{ .Values.backup.keep }} | while read -r old; do rm -v "$old"; done
              volumeMounts:
                - {name: backups, mountPath: /backups}
                - {name: secrets, mountPath: /secrets, readOnly: true}
          volumes:
            - {name: backups, persistentVolumeClaim: {claimName: {{ .Release.Name }}-backups}}
            - name: secrets
              projected:
                defaultMode: 288 # 0440
                sources:
                  - secret: {name: {{ .Values.existingSecret | default .Release.Name }}, items: [{key: root-password, path: root-password}]}
                  {{- include "authorities" . | nindent 18 }}
{{- end }}
