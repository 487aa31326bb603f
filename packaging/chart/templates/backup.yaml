{{- if .Values.backup.enabled }}
{{- $kept := dict "annotations" (merge (dict "helm.sh/resource-policy" "keep") (.Values.backup.storage.annotations | default dict)) }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{- include "metadata" (list $ "backup" (print .Release.Name "-backups") $kept) | nindent 2 }}
spec: {{- include "claim" (list $ .Values.backup.storage) | nindent 2 }}
---
apiVersion: batch/v1
kind: CronJob
metadata: {{- include "metadata" (list $ "backup" (print .Release.Name "-backup")) | nindent 2 }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      template:
        {{- include "pod" (list $ "backup" "preferred" dict) | nindent 8 }}
          restartPolicy: Never
          initContainers: {{- include "items" (list $ .Values.backup.initContainers) | nindent 12 }}
          containers:
            - name: mysqldump
              {{- include "container" (list $ .Values.backup .Values.mysql.image .Values.backup.resources) | nindent 14 }}
              env: {{- include "items" (list $ .Values.backup.extraEnvVars) | nindent 16 }}
              {{- include "envFrom" .Values.backup | nindent 14 }}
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
                  password=$(< /secrets/root-password)
                  while [[ $password = *[$'\r\n'] ]]; do password=${password%?}; done
                  MYSQL_PWD=$password mysqldump --no-defaults --user=root \
                      --host=$host {{ if .Values.tls.enabled }}--ssl-mode=VERIFY_CA --ssl-ca=/secrets/ca.crt {{ end }}\
                      --all-databases --routines --events --single-transaction --set-gtid-purged=ON | gzip > ".$HOSTNAME.partial"
                  sync ".$HOSTNAME.partial"
                  mv -v ".$HOSTNAME.partial" "$(date -u +%Y%m%dT%H%M%SZ).sql.gz"
                  printf '%s\n' [0-9]*Z.sql.gz | head -n -{{ .Values.backup.keep }} | while read -r old; do rm -v "$old"; done
              volumeMounts:
                - {name: backups, mountPath: /backups}
                - {name: secrets, mountPath: /secrets, readOnly: true}
                {{- include "items" (list $ .Values.backup.extraVolumeMounts) | nindent 16 }}
            {{- include "items" (list $ .Values.backup.sidecars) | nindent 12 }}
          volumes:
            - {name: backups, persistentVolumeClaim: {claimName: {{ .Release.Name }}-backups}}
            - name: secrets
              projected:
                defaultMode: 288 # 0440
                sources:
                  - secret: {name: {{ include "passwordSecret" . }}, items: [{key: root-password, path: root-password}]}
                  {{- include "authorities" . | nindent 18 }}
            {{- include "items" (list $ .Values.backup.extraVolumes) | nindent 12 }}
{{- end }}
