//! What a viewer looks at. It is the query of the URL, so that users can go back and share a view.

/// The parameters of a view. An empty text means that the parameter is absent.
#[derive(Default)]
pub(super) struct ViewerSelection {
    /// The flags that select the cluster through which the viewer has opened the page.
    cluster_flags: String,
    /// `namespace/name` of a fleet.
    pub fleet: String,
    /// `namespace/uid` of an agent.
    pub agent: String,
    /// The text to search for, in lower case.
    pub find: String,
    pub show: AgentListing,
    /// The first row of the table, or a cell of the field.
    pub index: usize,
}

/// Which agents the page shows, and how.
#[derive(Clone, Copy, Default, Eq, PartialEq, strum::EnumString)]
#[strum(serialize_all = "lowercase")]
pub(super) enum AgentListing {
    #[default]
    Field,
    Table,
    /// The failed and unhealthy agents of all fleets.
    Failures,
    Unmatched,
}

impl ViewerSelection {
    pub fn parse(query: &str) -> Self {
        let mut selection = Self::default();
        for (key, value) in form_urlencoded::parse(query.as_bytes()) {
            match &*key {
                "context" | "kubeconfig" if !value.is_empty() => {
                    selection.cluster_flags.extend([" --", &key, "=", &shell_word(&value)]);
                }
                "fleet" => selection.fleet = value.into(),
                "agent" => selection.agent = value.into(),
                "find" => selection.find = value.trim().to_lowercase(),
                "show" => selection.show = value.parse().unwrap_or_default(),
                "index" => selection.index = value.parse().unwrap_or_default(),
                _ => {}
            }
        }
        selection
    }

    /// Returns a command of the plugin. `name` must be the name of an object, never a text from an agent.
    pub fn command(&self, verb: &str, name: &str, namespace: &str) -> String {
        format!("kubectl opamp {verb} {name} -n {namespace}{}", self.cluster_flags)
    }
}

/// Quotes a text for any shell. Replaces what quotes cannot protect, so that the command fails.
fn shell_word(text: &str) -> String {
    if text.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_.:/@".contains(letter)) {
        return text.into();
    }
    format!("'{}'", text.replace(|letter: char| letter.is_control() || "'\\".contains(letter), "?"))
}

/// Returns the target of a link. The script keeps all parameters that a link does not name.
pub(super) fn link(changes: &[(&str, &str)]) -> String {
    form_urlencoded::Serializer::for_suffix(String::from("?"), 1).extend_pairs(changes).finish()
}
