/**
 * The rules of `Admin.tenants.check` for outboxes (`server/features/outbox/storage.ts`). A server's durable actions run
 * one at a time: the first, the *head*, is a job, and the others wait under sequence numbers until it ends. The rules
 * find outboxes that cannot advance, such as a head without a job, or waiting actions without a head.
 */
import * as Effect from "effect/Effect"
import * as Tuple from "../../../../Tuple.ts"
import { getJobKeys } from "../../../jobs/definition/model.ts"
import { hasEnded } from "../../../jobs/storage/parents.ts"
import { JobRows, readData, sizeOf } from "../../../jobs/storage/row.ts"
import { Heads, NextSequences, Tags, WaitingActions, WaitingCount } from "../../../server/features/outbox/layout.ts"
import { actionJobScope, parseActionJobType, unpackActionTuid } from "../../../server/features/outbox/storage.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import * as Chunks from "../../../store/transaction/operations/chunks.ts"
import { printElement } from "../display/tupleSyntax.ts"
import { Findings } from "./finding.ts"
import { countValues, ROWS_PER_READ } from "./rows.ts"
import { rule } from "./rule.ts"

const isRequestedBy = (data: Uint8Array, tuid: Tuple.Tuple): boolean =>
  Tuple.compare(unpackActionTuid(data) ?? [], tuid) === 0

/**
 * Each rule runs for every decodable row of its table. In the outbox tables, `path[0]` is the name of the definition
 * and `key[0]` the server's tuid. A `tag` names a kind of action.
 */
export const OUTBOX_RULES = [
  rule(
    Heads,
    Effect.fnUntraced(function*(tx, { expect, key, path, report, value: { id, tag } }) {
      const action = `durable action ${JSON.stringify(tag)}`
      const { keys } = actionJobScope(tx, path[0], tag)
      const job = yield* JobRows.of(keys).read(tx, [id], "snapshot")
      if (job === undefined) {
        report(
          "missing",
          `${action} has no job, so it is lost, and the server's later actions wait until a host skips it`
        )
      }
      if (job?.value !== undefined) {
        if (hasEnded(job.value.state)) {
          report(
            "orphan",
            `${action} has ended but is still first in the outbox, so the server's later actions do not run`
          )
        }
        if (Tuple.compare(job.value.requester ?? [], key[0]) !== 0) {
          report("orphan", `${action} is in this server's outbox, but does not belong to this server`)
        }
      }
      const hasSequence = NextSequences.in(tx.prefix, path).has(tx, key, "snapshot")
      yield* expect(
        hasSequence,
        "missing",
        `${action} is in an outbox that has lost the counter that orders its actions, so new ones may run out of order`
      )
      const hasTag = Tags.in(tx.prefix, path).has(tx, [tag], "snapshot")
      yield* expect(
        hasTag,
        "missing",
        `${action} is missing from the definition's list of kinds of action, so tools may overlook it`
      )
    })
  ),
  rule(NextSequences, (tx, { expect, key, path }) =>
    expect(
      Heads.in(tx.prefix, path).has(tx, key, "snapshot"),
      "orphan",
      "the outbox is marked as in use but has no first durable action, so no action will run"
    )),
  rule(
    WaitingActions,
    Effect.fnUntraced(function*(tx, { expect, key: [tuid, sequence], path, report, value }) {
      const action = `durable action ${sequence}`
      if (!isRequestedBy(value.data, tuid)) {
        report("orphan", `${action} is in this server's outbox, but does not belong to this server`)
      }
      const hasHead = Heads.in(tx.prefix, path).has(tx, [tuid], "snapshot")
      yield* expect(
        hasHead,
        "orphan",
        `${action} waits for an earlier action that is not in the outbox, so it will not run`
      )
      const next = (yield* NextSequences.in(tx.prefix, path).get(tx, [tuid], "snapshot")) ?? Infinity
      if (sequence >= next) {
        report(
          "counter",
          `${action} has a number that the outbox has not assigned yet (the next is ${next}), ` +
            "so a new action may overwrite it or run before it"
        )
      }
    })
  ),
  // The job of a durable action is the head of its server's outbox until it ends.
  rule(
    JobRows,
    Effect.fnUntraced(function*(tx, { key: [id], path: [type], report, value: row }) {
      const owner = parseActionJobType(type)
      if (owner === undefined || hasEnded(row.state)) return
      const job = `job ${printElement(id)} is a durable action`
      const tuid = unpackActionTuid((yield* readData(tx, getJobKeys(tx.prefix, type), id, row)).data)
      if (tuid === undefined) {
        return report("unreadable", `${job}, but its data does not identify its server, so it cannot run`)
      }
      const head = yield* Heads.in(tx.prefix, [owner.name]).get(tx, [tuid], "snapshot")
      if (head?.id !== id || head.tag !== owner.tag) {
        report(
          "orphan",
          `${job} of ${printElement(tuid)}, but is not first in that server's outbox, so it may run out of order`
        )
      }
    }),
    ({ body, requester }) => requester === undefined ? 0 : sizeOf(body)
  )
]

/** Checks a definition's counter of waiting durable actions. */
export const checkOutboxCounter = Effect.fnUntraced(function*(tx: Attempt, name: string) {
  const findings = new Findings("definition", name)
  const waiting = WaitingActions.in(tx.prefix, [name]).bounds()
  const storedCount = yield* WaitingCount.in(tx.prefix, [name]).get(tx, [], "snapshot")
  const actualCount = yield* countValues(tx, waiting, ROWS_PER_READ, (key) => Chunks.keyOf({ keys: [key] }))
  findings.compareCount("waiting durable actions", storedCount, actualCount)
  return findings.all
})
