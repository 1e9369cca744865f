/**
 * Finds out what the opaque id in the input of a mutation stands for, so that its audit record can say so. Once a message has been
 * removed, its id tells nobody which message that was, and the job id of a durable action does not name the action's server.
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../../Tuple.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { genericJobScope, validateElement } from "../../../jobs/definition/model.ts"
import { JobRows } from "../../../jobs/storage/row.ts"
import * as DeadLetters from "../../../queue/deadLetters.ts"
import { tryDecode } from "../../../queue/envelope.ts"
import * as Queue from "../../../queue/queue.ts"
import { readIsolated } from "../../../server/extensions/projections/log.ts"
import { encodeCursor, isDamagedOrderRow } from "../../../server/features/events/entry.ts"
import { ProjectionKeys } from "../../../server/features/events/projectionRows.ts"
import { actionJobType, parseActionJobType, readStoredTags } from "../../../server/features/outbox/storage.ts"
import { ServerKeys } from "../../../server/storage/layout/layout.ts"
import * as Header from "../../../server/storage/rows/header.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import type * as Input from "../operation/input.ts"
import { wouldRepeat } from "../shared/repeats.ts"

/** The server that a mutation changes, and the tag of its message or durable action. */
export interface Subject extends Partial<Input.Server> {
  readonly message?: string | undefined
  readonly action?: string | undefined
  /** Whether a cast has the idempotency key of an earlier message, so that the server handles only one of them. */
  readonly isRepeat?: boolean
}

type Reader = (tx: Attempt, input: any) => Effect.Effect<Subject>

type OfServer = Input.Server & { readonly id: string }

const keysOf = (tx: Attempt, { definition: name, tuid }: Input.Server): ServerKeys =>
  new ServerKeys(tx.prefix, tuid, { name, hosted: false })

const readLock = (tx: Attempt, server: Input.Server) =>
  Effect.map(tx.get(keysOf(tx, server).header, "snapshot"), (bytes) => Header.tryDecode(bytes)?.lock)

/** The id of the message that holds the lock is the lock's token. */
const ofMessage = Effect.fnUntraced(function*(tx: Attempt, input: OfServer): Effect.fn.Return<Subject> {
  const [item, lock] = yield* allReads([Queue.find(tx, keysOf(tx, input), input.id), readLock(tx, input)])
  if (item !== undefined) return { message: tryDecode(item.message)?.tag }
  return lock !== undefined && Bytes.toHex(lock.token) === input.id ? { message: lock.tag } : {}
})

/** The key itself is private, so the record could not otherwise be told from that of a second message. */
const ofCast: Reader = (tx, input: Input.Server & { readonly idempotencyKey: unknown }) =>
  typeof input.idempotencyKey === "string" && validateElement(input.idempotencyKey) === undefined
    ? Effect.map(wouldRepeat(tx, keysOf(tx, input), input.idempotencyKey), (isRepeat) => ({ isRepeat }))
    : Effect.succeed({})

const ofDeadLetter: Reader = (tx, input: OfServer) =>
  Effect.map(
    DeadLetters.find(tx, keysOf(tx, input), input.id),
    (letter) => ({ message: letter && tryDecode(letter.message)?.tag })
  )

const ofJob = Effect.fnUntraced(function*(
  tx: Attempt,
  { id, type }: { readonly type: Tuple.Element; readonly id: Tuple.Element }
): Effect.fn.Return<Subject> {
  const action = parseActionJobType(type)
  if (action === undefined || validateElement(id) !== undefined) return {}
  const tuid = (yield* JobRows.of(genericJobScope(tx, type).keys).get(tx, [id], "snapshot"))?.requester
  return tuid === undefined ? {} : { definition: action.name, tuid, action: action.tag }
})

const ofAction = Effect.fnUntraced(function*(tx: Attempt, { definition, id }: Omit<OfServer, "tuid">) {
  const tags = yield* readStoredTags(tx, definition)
  const found = yield* allReads(tags.map((tag) => ofJob(tx, { type: actionJobType(definition, tag), id })))
  return found.find(({ tuid }) => tuid !== undefined) ?? {}
})

const ofSkippedEvent = Effect.fnUntraced(function*(
  tx: Attempt,
  { cursor, definition, name }: Readonly<Record<"definition" | "name" | "cursor", string>>
): Effect.fn.Return<Subject> {
  const keys = new ProjectionKeys(tx.prefix, definition, name)
  const event = yield* readIsolated(tx, keys, (yield* keys.read(tx, "snapshot"))?.value)
  // The server of a deletion may have been purged, and its tuid must not be stored again.
  const isNamed = event !== undefined && !event.isDeletion && !isDamagedOrderRow(event) &&
    encodeCursor(event) === cursor
  return isNamed ? { definition, tuid: event.log.tuid } : {}
})

const READERS: Readonly<Record<string, Reader>> = {
  "messages.deadLetter": ofMessage,
  "messages.remove": ofMessage,
  "messages.retry": ofMessage,
  "servers.cast": ofCast,
  "servers.unlock": (tx, server) => Effect.map(readLock(tx, server), (lock) => ({ message: lock?.tag })),
  "deadLetters.remove": ofDeadLetter,
  "deadLetters.requeue": ofDeadLetter,
  "jobs.cancel": ofJob,
  "jobs.remove": ofJob,
  "jobs.requeue": ofJob,
  "durableActions.remove": ofAction,
  "durableActions.requeue": ofAction,
  "projections.skip": ofSkippedEvent
}

export const readSubject = (tx: Attempt, operation: string, input: unknown): Effect.Effect<Subject> =>
  READERS[operation]?.(tx, input) ?? Effect.succeed({})
