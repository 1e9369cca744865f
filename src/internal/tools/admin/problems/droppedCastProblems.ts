/** The part of `Admin.tenants.problems` that shows casts which were dropped because of their idempotency key. */
import * as Effect from "effect/Effect"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import { toDateTime } from "../../../jobs/definition/model.ts"
import { readDroppedCasts } from "../../../server/storage/idempotency/droppedCasts.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { plural } from "../display/format.ts"
import { command, say } from "../display/wording.ts"
import type { ProblemDraft, Subject } from "../shared/problem.ts"

export const droppedCastProblems = (
  tx: Attempt,
  definition: string
): Effect.Effect<ReadonlyArray<ProblemDraft<"droppedCasts"> & { readonly subject: Subject }>> =>
  Effect.map(readDroppedCasts(tx, definition), ({ count, sinceMillis, tags }) =>
    sinceMillis === undefined ? [] : [{
      _tag: "droppedCasts",
      subject: { _tag: "Definition", definition },
      description: `Its servers have dropped ${plural(count, "cast")} whose idempotency key was already used for a ` +
        `different message: ${tags.map((tag) => `"${sanitizeText(tag)}"`).join(", ")}.`,
      startedAt: toDateTime(sinceMillis),
      remedy: say`Search the log for "already used for a different message", which names each server and key. Make
        the sender give each message its own key. If a dropped cast was not a retry, send it again with a new key.
        Then use ${command("servers.clearDroppedCasts")}.`
    }])
