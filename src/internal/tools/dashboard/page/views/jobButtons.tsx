// The dashboard's buttons that cancel, requeue or remove one job, or the durable action that it runs. A requeue sends the state
// that the operator has seen, so it is refused if the job has started or finished in the meantime.
import type { JobState } from "../../../../../Jobs.ts"
import { isLibraryType, type JobRef } from "../links.tsx"
import { MutationButton } from "../mutationButton.tsx"
import { withWarning } from "../warning.tsx"

export const JobButtons = ({ isCancelled, job: { id, type }, large = false, name, noun, state }: {
  readonly job: JobRef
  readonly state: JobState
  readonly isCancelled?: boolean | undefined
  readonly name: string
  readonly noun: "job" | "durable action"
  readonly large?: boolean
}) => {
  const shared = { large, object: name }
  const verb = state === "pending" ? "Run now" : "Requeue"
  const body = { operation: "jobs.requeue", type, id, state } as const
  const isLast = noun === "durable action" && state !== "pending"
  const canCancel = (state === "pending" || state === "running") && !isCancelled && !isLibraryType(type)
  return (
    <>
      {state === "running" ?
        null :
        (
          <MutationButton
            {...shared}
            verb={verb}
            question={state === "pending" ? `Run this ${noun} now?` : `Requeue this ${noun}?`}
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
          question="Cancel this job?"
          body={{ operation: "jobs.cancel", type, id }}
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
        question={`Remove this ${noun}?`}
        body={{ operation: "jobs.remove", type, id }}
      >
        <code>{name}</code> will be permanently deleted.{state === "running" ? " Its handler will be interrupted." : ""}
      </MutationButton>
    </>
  )
}
