//! Plans the agent's configuration files and mysqld's option file.

use std::path::PathBuf;

use super::input::Input;
use super::steps::Plan;
use crate::init::layout;
use crate::init::settings::ensemble_ca_path;
use crate::init::settings::secrets_path;

impl Plan {
    /// Writes the secrets file, `agent.yaml` and the certificates of the CAs, each only if it is new.
    pub(super) fn write_agent_files(&mut self, input: &Input<'_>) {
        if let Some(text) = &input.secrets {
            let path = secrets_path(input.path);
            self.write("the secrets, for the other hosts", path, text.clone(), 0o600);
        }
        if let Some(ca) = &input.ensemble_ca {
            self.write_if_missing(input, "ZooKeeper's CA", (ensemble_ca_path(input.path), ca.clone()));
        }
        if let Some(text) = &input.agent_yaml {
            self.write("the agent's configuration", input.path.to_owned(), text.clone(), 0o640);
        }
        if let Some(tls) = &input.tls
            && let Some(files) = input.config.mysql.tls()
        {
            self.write_if_missing(input, "the cluster's CA", (files.ca_file.clone(), tls.ca.clone()));
        }
    }

    /// Writes our option file unless it exists. Returns the content that it has or will have, which is empty if there
    /// is no place for the file.
    pub(super) fn write_option_file(&mut self, input: &Input<'_>) -> String {
        let Some(path) = option_file_path(input) else {
            self.next.push(
                "This mysqld has no !includedir of its own. Make sure that its option file has the settings of \
                 /usr/share/mysql-ha-agent/mysql-ha.cnf, except for plugins that mysql.plugin lists."
                    .to_owned(),
            );
            return String::new();
        };
        if let Some(existing) = (input.read)(&path) {
            return existing;
        }

        let libraries = self.option_file_libraries(input);
        let options = layout::options(input.server, input.is_lossless(), self.will_clone(input), &libraries);
        self.write("for mysqld's next start", path, options.clone(), 0o644);
        options
    }
}

/// Returns where our option file belongs, or `None` if there is no place that only this mysqld reads.
fn option_file_path(input: &Input<'_>) -> Option<PathBuf> {
    let has_template_unit = input.systemd.as_ref().is_some_and(|systemd| systemd.unit.contains('@'));
    let is_instance = layout::instance(input.path).is_some() || has_template_unit;
    // The other instances on this host read the same global files.
    if is_instance && input.defaults_file.is_none() {
        return None;
    }

    layout::option_file(input.defaults_file.as_deref(), input.read)
}
