/** The output of `jobs get`: one labelled line per field and then the job's data, in place of the default JSON. */
import * as Effect from "effect/Effect"
import { formatTime } from "../../admin/display/format.ts"
import { formatJobState } from "../../admin/display/jobState.ts"
import { jobOperations } from "../../admin/jobs/operations.ts"
import { detailView } from "../commands/adminOperations.ts"
import { write, writeFields } from "../terminal/output.ts"
import { formatValueBlock } from "../terminal/values.ts"

export const jobView = detailView(
  jobOperations.get,
  Effect.fnUntraced(function*({ action, onEnd, ...job }) {
    const lines = {
      type: job.type.text,
      id: job.id.text,
      state: `${formatJobState(job.state, job.isCancelled)}${job.isResubmitted ? ", resubmitted" : ""}`,
      ...action && { action: `${action.tag} of ${action.definition} ${action.tuid.text}` },
      attempts: job.attempts,
      priority: job.priority,
      "concurrency key": job.concurrencyKey?.text,
      "on end": onEnd && `${onEnd.tag} to ${onEnd.definition} ${onEnd.tuid.text}`,
      added: formatTime(job.addedAt),
      due: formatTime(job.scheduledAt),
      ended: job.endedAt && formatTime(job.endedAt),
      "waits for": job.waitsFor?.message,
      error: job.error || undefined
    }
    yield* writeFields(15, Object.entries(lines))
    yield* write(`${formatValueBlock(job.data)}\n`)
  })
)
