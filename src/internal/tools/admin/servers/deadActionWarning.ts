/**
 * What an operator reads before and after requeuing all dead durable actions of one server. The counters of a job type cover all
 * servers, so these texts come from the server's own actions.
 */
import * as Arr from "effect/Array"
import * as Effect from "effect/Effect"
import { MAX_SORTED_ACTIONS } from "../../../server/features/outbox/admin.ts"
import { readDeadOfServer } from "../../../server/features/outbox/requeue.ts"
import { readStoredTags } from "../../../server/features/outbox/storage.ts"
import { CurrentAttempt } from "../../../store/transaction/attempt/service.ts"
import { plural } from "../display/format.ts"
import { formatAddress } from "../display/tupleSyntax.ts"
import { command, say } from "../display/wording.ts"
import { RequeueSurvey, surveyActionRequeue } from "../jobs/requeueSurvey.ts"
import { describeOldest, RISK } from "../jobs/requeueWarning.ts"
import type * as Input from "../operation/input.ts"
import { requireServer } from "../operation/nameLookup.ts"
import { nothingSelected, search } from "../operation/operation.ts"

interface Selection extends Input.Server {
  readonly force: boolean
  readonly asOf: number | undefined
}

const TOO_OLD = "one of them has been dead for over 30 days"

const readDead = Effect.fnUntraced(function*({ definition, force, tuid }: Selection) {
  const tx = yield* CurrentAttempt
  const { actions, isComplete } = yield* readDeadOfServer(tx, definition, tuid, MAX_SORTED_ACTIONS)
  return {
    actions,
    isSkipped: !force && actions.some(({ needsForce }) => needsForce),
    isComplete
  }
})

export const warnOfServer = Effect.fnUntraced(function*(selection: Selection) {
  const { asOf = Infinity, definition, tuid } = selection
  const tx = yield* CurrentAttempt
  yield* requireServer(tx, { name: definition, tuid })
  const name = formatAddress(definition, tuid)
  const requeuesNone = `This requeues none of the dead durable actions of ${name}, because ${TOO_OLD}.`
  const describe = Effect.fnUntraced(function*(survey: RequeueSurvey) {
    const { count, skipped } = survey
    if (skipped.tooOld > 0) return requeuesNone
    if (count === 0) return nothingSelected(`Nothing matches, so this requeues 0 durable actions of ${name}.`)
    const oldest = yield* describeOldest(survey)
    return `This requeues ${
      plural(count, "durable action")
    } of ${name}, in the order of their requests. ${oldest} ${RISK}`
  })
  const { actions, isComplete, isSkipped } = yield* readDead(selection)
  if (isSkipped) return requeuesNone
  if (!isComplete) {
    const tags = yield* readStoredTags(tx, definition)
    return search((onProgress) =>
      Effect.flatMap(surveyActionRequeue(definition, tags, { ...selection, onProgress }), describe)
    )
  }
  const survey = new RequeueSurvey()
  for (const action of Arr.takeWhile(actions, ({ endedAt }) => endedAt <= asOf)) survey.take(action)
  return yield* describe(survey)
})

/** Says which of the server's actions a requeue has left, and why. */
export const describeLeftOfServer = Effect.fnUntraced(function*(selection: Selection) {
  const { actions, isComplete, isSkipped } = yield* readDead(selection)
  const count = `${isComplete ? "" : "at least "}${plural(actions.length, "durable action")}`
  if (isSkipped) {
    return say`Skipped ${count}, because ${TOO_OLD}. If that work was not done, use
      ${command("durableActions.requeueAll", "--tuid TUID --force")}.`
  }
  const hasLater = actions.some(({ endedAt }) => endedAt > (selection.asOf ?? Infinity))
  return hasLater ? `Left ${count}, because at least one has died after the confirmation.` : undefined
})
