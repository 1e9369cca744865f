// The dashboard's buttons that cancel, requeue or remove one job, or the durable action that it runs. Each sends the state
// that the operator has seen, so it is refused if the job has started, ended or been added again in the meantime.
import type { JobState } from "../../../../../Jobs.ts"
import { isLibraryType, type JobRef, jobTypeName } from "../links.tsx"
import { MutationButton } from "../mutationButton.tsx"
import { withWarning } from "../warning.tsx"

export const JobButtons = ({ asOf, isCancelled, job: { id, type }, large = false, name, onRemoved, owner, state }: {
  readonly job: JobRef
  readonly state: JobState
  readonly isCancelled?: boolean | undefined
  readonly name: string
  /** When the job ended, or else when it was added. */
  readonly asOf: number | undefined
  /** The name of the server, if the job runs one of its durable actions. */
  readonly owner: string | undefined
  readonly onRemoved?: () => void
  readonly large?: boolean
}) => {
  const shared = { large, object: name }
  const verb = state === "pending" ? "Run now" : "Requeue"
  const seen = { type, id, state, asOf }
  const body = { operation: "jobs.requeue", ...seen } as const
  const subject = owner === undefined ? `the job ${name} of ${jobTypeName(type)}` : `${name} of ${owner}`
  const isLast = owner !== undefined && state !== "pending"
  const canCancel = (state === "pending" || state === "running") && !isCancelled && !isLibraryType(type)
  return (
    <>
      {state === "running" ?
        null :
        (
          <MutationButton
            {...shared}
            verb={verb}
            question={state === "pending" ? `Run ${subject} now?` : `Requeue ${subject}?`}
            {...state === "pending" ? { body } : withWarning(body)}
          >
            <code>{name}</code>{" "}
            {isLast ? "will run again, after the other durable actions of its server." : "will be due immediately."}
            {state === "finished" ? " It has already succeeded, so its work will be done again." : ""}
          </MutationButton>
        )}
      {canCancel && (
        <MutationButton
          {...shared}
          verb="Cancel job"
          question={`Cancel ${subject}?`}
          {...withWarning({ operation: "jobs.cancel", ...seen })}
        >
          <code>{name}</code>{" "}
          {state === "running" ? "will be told to stop" : "will not run"}, and keeps its data. Nothing that it has done
          is undone.
        </MutationButton>
      )}
      <MutationButton
        {...shared}
        tone="danger"
        verb="Remove"
        question={`Remove ${subject}?`}
        successText={`Removed ${subject}.`}
        onSuccess={onRemoved}
        {...withWarning({ operation: "jobs.remove", ...seen })}
      >
        <code>{name}</code> will be permanently deleted.{state === "running" ? " Its handler will be interrupted." : ""}
      </MutationButton>
    </>
  )
}
