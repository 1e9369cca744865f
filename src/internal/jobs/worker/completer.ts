/**
 * What a worker owes a job whose handler has ended, as a step of a transaction.
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import { formatCause, formatThrown } from "../../diagnostics/formatError.ts"
import { encodeData, type JobScope, type JobTypeModel, retryDelay } from "../definition/model.ts"
import { isHeld, prefetch, tryLoad } from "../storage/indexes.ts"
import { countOnCommit } from "../storage/metrics.ts"
import type { Row } from "../storage/row.ts"
import { complete, failRun, handBack } from "../storage/stateMachine.ts"
import { type Held, idBytes } from "./leases.ts"

export type Outcome =
  | { readonly _tag: "Finish"; readonly data: Uint8Array | undefined }
  | { readonly _tag: "Fail"; readonly failure: unknown; readonly text: string }
  | { readonly _tag: "HandBack" }

export interface Ended {
  readonly held: Held
  readonly outcome: Outcome
}

/** What settling a job writes, beyond a few short values: the data of its next run, or of the one that ended. */
export const sizeOf = ({ held, outcome }: Ended): number => {
  const data = outcome._tag === "Finish" ? outcome.data?.length ?? 0 : 0
  const text = outcome._tag === "Fail" ? outcome.text.length : 0
  return idBytes(held) + Math.max(held.storedBytes, data) + text
}

/** What follows from the end of a handler. */
export const outcomeOf = (model: JobTypeModel, held: Held, exit: Exit.Exit<unknown, unknown>): Outcome => {
  if (Exit.isFailure(exit)) {
    if (held.interrupted !== undefined) return { _tag: "HandBack" }
    return { _tag: "Fail", failure: Cause.squash(exit.cause), text: formatCause(exit.cause) }
  }
  if (exit.value === undefined) return { _tag: "Finish", data: undefined }
  const encoded = Effect.runSyncExit(encodeData(model, held.job.id, exit.value))
  if (Exit.isSuccess(encoded)) return { _tag: "Finish", data: encoded.value }
  const failure = Cause.squash(encoded.cause)
  return { _tag: "Fail", failure, text: formatThrown(failure) }
}

const settleOne = (jobScope: JobScope, { held: { job }, outcome }: Ended, row: Row): Effect.Effect<unknown> => {
  const { model, tx } = jobScope
  switch (outcome._tag) {
    case "Finish":
      return complete(jobScope, job.id, row, outcome.data)
    case "HandBack":
      return handBack(jobScope, job.id, row)
    case "Fail":
      return Effect.flatMap(
        retryDelay(model, row.attempts, tx.timeMillis, outcome.failure),
        (delay) =>
          failRun(jobScope, job.id, row, {
            error: outcome.text,
            nextAt: delay === undefined ? undefined : tx.timeMillis + delay
          })
      )
  }
}

/** Settles what handlers have ended with; a job that somebody else has meanwhile is left alone. */
export const settleAll = Effect.fnUntraced(function*(jobScope: JobScope, batch: ReadonlyArray<Ended>) {
  yield* prefetch(jobScope, () => batch.map(({ held }) => held.job.id), true)
  let finished = 0
  for (const ended of batch) {
    const row = yield* tryLoad(jobScope, ended.held.job.id)
    if (!isHeld(row, ended.held.lock)) continue
    yield* settleOne(jobScope, ended, row)
    if (ended.outcome._tag === "Finish") finished++
  }
  yield* countOnCommit(jobScope.tx, jobScope.model.type, "finished", finished)
})
