//! `ossc-agent plan --starts`: the records of what programs read while they start.

use super::{Error, PlanCommand, STANDARD, read, write};
use ossc_base::text::printable;
use ossc_order::{ModelId, StartRecord};

pub(super) fn perform(task: PlanCommand) -> Result<(), Error> {
    let store = crate::run::readahead::start_records().ok_or(Error::NoHome)?;
    let command =
        |id: &ModelId| store.load_start(id).ok().flatten().map_or("(damaged)".into(), |it| it.command);
    // By the id or the end of the command.
    let select = |text: Option<&String>| {
        let mut ids = store.list()?;
        let is_match = |id: &ModelId, text: &str| id.as_str() == text || command(id).ends_with(text);
        ids.retain(|id| text.is_none_or(|text| !text.is_empty() && is_match(id, text)));
        text.filter(|_| ids.is_empty()).map_or(Ok(ids), |text| Err(Error::Unknown(text.clone())))
    };
    match task {
        PlanCommand::Show { model, json } => select(model.as_ref())?.iter().try_for_each(|id| {
            let object = serde_json::json!({"id": id.as_str(), "command": command(id)});
            let line =
                if json { format!("{object}\n") } else { format!("{id}  {}\n", printable(&command(id))) };
            write(STANDARD.as_ref(), line.as_bytes())
        }),
        PlanCommand::Export { model, file } => match &select(Some(&model))?[..] {
            [id] => write(&file, &store.load_start(id)?.ok_or(Error::Unknown(model))?.encode()),
            _ => Err(Error::Ambiguous(model)),
        },
        PlanCommand::Import { file } => {
            let parsed = StartRecord::parse(&read(&file)?);
            Ok(store.save_start(&parsed.map_err(|source| Error::Import { path: file, source })?)?)
        }
        PlanCommand::Forget { model, command: named, .. } => {
            let (ids, of_command) = (select(model.as_ref())?, select(named.as_ref())?);
            ids.iter().filter(|id| of_command.contains(id)).try_for_each(|id| Ok(store.remove(id)?))
        }
    }
}
