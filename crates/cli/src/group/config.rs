//! `tidelog group config`: shows and changes the settings of a group.

use clap::Args;
use serde::Serialize;
use tidelog_admin::{
    command_error::Failure,
    config::{
        requests::{self, Mode, Resource},
        settings::{Change, Level, Origin, Setting, check_distinct},
        units::parse_setting,
    },
    name_suggestions,
};
use tidelog_types::group_config::GroupConfig;

use crate::{
    cluster_connection::connect,
    common_args::{BrokerArgs, Output},
    output::{self, Align},
};

pub(super) const EXAMPLES: &str = "\
The group need not exist yet. Classic groups ignore these settings.

Examples:
  tidelog group config billing
  tidelog group config jobs share.auto.offset.reset=earliest share.delivery.count.limit=3
  tidelog group config jobs --unset share.delivery.count.limit";

/// Arguments of `tidelog group config`.
#[derive(Debug, Args)]
pub struct ConfigArgs {
    /// The group
    #[arg(value_name = "GROUP")]
    pub group: String,
    /// The settings to change, and their new values
    #[arg(value_name = "KEY=VALUE", value_parser = parse_setting)]
    pub pairs: Vec<(String, String)>,
    /// Remove the group's own value of a setting; can be repeated
    #[arg(long, value_name = "KEY")]
    pub unset: Vec<String>,
    /// The output format
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// One setting of a group.
#[derive(Serialize)]
struct GroupSetting<'a> {
    key: &'a str,
    value: Option<&'a str>,
    origin: &'static str,
    /// The value as the table shows it.
    #[serde(skip)]
    shown: String,
}

/// Applies the changes and prints the changed settings. Without changes, it prints all settings.
pub(super) async fn run(args: &ConfigArgs) -> Result<(), Failure> {
    let set = args.pairs.iter().map(|(key, value)| Change::set(key, value));
    let changes: Vec<_> = set.chain(args.unset.iter().map(|key| Change::unset(key))).collect();
    check_distinct(&changes)?;
    let mut cluster = connect(&args.brokers).await?;
    cluster.refresh(Some(&[])).await?;
    let mut settings = requests::describe_group(&cluster, &args.group).await?;
    for change in &changes {
        // Brokers describe some settings only once they are set.
        if GroupConfig::PROPERTIES.iter().any(|property| property.key == change.key) {
            let current = Level { origin: Origin::Default, value: None };
            let hidden =
                Setting { current, levels: Vec::new(), is_secret: false, is_static: false };
            settings.entry(change.key.clone()).or_insert(hidden);
        }
        let Some(setting) = settings.get_mut(&change.key) else {
            return Err(name_suggestions::unknown(
                "setting",
                &change.key,
                settings.keys().map(String::as_str),
            ));
        };
        setting.current = setting.after(change, Origin::Group);
    }
    if !changes.is_empty() {
        settings.retain(|key, _| changes.iter().any(|change| change.key == *key));
        let (client, group) = (cluster.controller().await?, Resource::Group(args.group.clone()));
        requests::alter(&cluster, &client, &[(group, changes)], Mode::Apply).await?;
    }
    let rows = Vec::from_iter(settings.iter().map(|(key, Setting { current, .. })| GroupSetting {
        key,
        value: current.value.as_deref(),
        origin: current.origin.name(),
        shown: current.show(false),
    }));
    if args.output == Output::Json {
        return output::json(&rows);
    }
    let rows = rows.into_iter().map(|it| vec![it.key.to_owned(), it.shown, it.origin.to_owned()]);
    output::table(&["setting", "value", "origin"].map(|name| (name, Align::Left)), rows)
}
