/** Lists durable actions without their definition. Payloads are redacted with the manifests of the actions' job types. */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type { BackendError } from "../../../BackendError.ts"
import type { Transaction } from "../../../Transaction.ts"
import type * as Tuple from "../../../Tuple.ts"
import { sanitizeText } from "../../diagnostics/sanitize.ts"
import { unpackValue } from "../../encoding/codec.ts"
import type { Page } from "../../encoding/page.ts"
import { child, match, UNKNOWN } from "../../encoding/redactionMask.ts"
import { readJobManifest } from "../../jobs/storage/manifest.ts"
import * as OutboxAdmin from "../../server/outbox/admin.ts"
import { actionJobType } from "../../server/outbox/storage.ts"
import { CurrentTenant, type Tenant } from "../../tenant/service.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { CurrentAttempt, withAttempt } from "../../transaction/service.ts"
import type { InvalidOption, NameNotFound } from "./errors.ts"
import { requireDefinition } from "./lookup.ts"
import { type ElementRow, toElementRow } from "./problem.ts"
import { type PageOptions, type ReadOptions, validatePageOptions } from "./serverDetail.ts"
import { validateAddress } from "./serverList.ts"
import { toTuidRow, type Tuid } from "./tupleSyntax.ts"
import { toDisplayValue, type Value } from "./values.ts"

/**
 * A durable action as it is listed without its definition.
 *
 * @since 0.1.0
 * @category models
 */
export interface DurableActionRow extends Omit<OutboxAdmin.DurableAction<string, never>, "tuid" | "payload"> {
  readonly tuid: Tuid
  readonly payload: Value
  /** The action's job. An action has none while it waits for earlier actions of its server. */
  readonly job: { readonly type: ElementRow; readonly id: ElementRow } | undefined
}

type LookupError = InvalidOption | NameNotFound

/** The operations of `Admin.durableActions` when they are given the name of a definition. */
export interface DurableActionsByName {
  readonly counts: (definition: string) => Effect.Effect<OutboxAdmin.DurableCounts, LookupError, Transaction>
  readonly list: (
    definition: string,
    options?: OutboxAdmin.DurableListOptions & ReadOptions
  ) => Effect.Effect<Page<DurableActionRow>, LookupError, Transaction>
  readonly requeue: (definition: string, id: string) => Effect.Effect<boolean, LookupError, Transaction>
  readonly requeueAll: (definition: string) => Effect.Effect<number, LookupError | BackendError, Tenant>
  readonly remove: (definition: string, id: string) => Effect.Effect<boolean, LookupError, Transaction>
  readonly removeAll: (
    definition: string,
    options?: { readonly limit?: number | undefined }
  ) => Effect.Effect<number, LookupError | BackendError, Tenant>
}

/** The position of the payload in an action's job data. */
const PAYLOAD_INDEX = 1

const toRow = (tx: Attempt, name: string, action: OutboxAdmin.StoredAction, values: boolean) => {
  const { data, tuid, ...fields } = action
  const type = actionJobType(name, action.tag)
  return Effect.map(readJobManifest(tx, type), (dataMask): DurableActionRow => {
    const decoded = Result.getOrUndefined(unpackValue(data))
    const matched = dataMask && match(dataMask, decoded)
    const mask = dataMask && (matched === undefined ? UNKNOWN : child(matched, String(PAYLOAD_INDEX)))
    return {
      ...fields,
      tag: sanitizeText(action.tag),
      error: sanitizeText(action.error),
      tuid: toTuidRow(tuid),
      payload: Array.isArray(decoded)
        ? toDisplayValue(decoded[PAYLOAD_INDEX], data.length, { mask, values })
        : { _tag: "Unreadable", problem: "the stored action cannot be decoded", bytes: data.length },
      job: action.scheduledAt && { type: toElementRow(type), id: toElementRow(action.id) }
    }
  })
}

const toPage = (tx: Attempt, name: string, { cursor, items }: Page<OutboxAdmin.StoredAction>, options?: ReadOptions) =>
  Effect.map(
    Effect.forEach(items, (action) => toRow(tx, name, action, options?.values === true), { concurrency: 16 }),
    (items): Page<DurableActionRow> => ({ items, cursor })
  )

/** Fails if `definition` is the name of no definition. The outbox's own operations validate a class. */
const requireName = (definition: unknown): Effect.Effect<void, LookupError, Transaction> =>
  typeof definition !== "string"
    ? Effect.void
    : Effect.andThen(validateAddress(definition, [0]), withAttempt((tx) => requireDefinition(tx, definition)))

const requireNameFirst = (definition: unknown) =>
  typeof definition !== "string"
    ? Effect.void
    : Effect.flatMap(CurrentTenant, (tenant) => transact(tenant, requireName(definition)))

/** The operations of `Admin.durableActions`, which take a definition's name or its class. */
export const durableActionAdmin = {
  counts: (definition: unknown) => Effect.andThen(requireName(definition), OutboxAdmin.counts(definition)),
  list: Effect.fnUntraced(function*(definition: unknown, options?: OutboxAdmin.DurableListOptions & ReadOptions) {
    if (typeof definition !== "string") return yield* OutboxAdmin.list(definition, options)
    yield* requireName(definition)
    return yield* toPage(yield* CurrentAttempt, definition, yield* OutboxAdmin.listStored(definition, options), options)
  }),
  requeue: (definition: unknown, id: string) =>
    Effect.andThen(requireName(definition), OutboxAdmin.requeue(definition, id)),
  requeueAll: (definition: unknown) => Effect.andThen(requireNameFirst(definition), OutboxAdmin.requeueAll(definition)),
  remove: (definition: unknown, id: string) =>
    Effect.andThen(requireName(definition), OutboxAdmin.remove(definition, id)),
  removeAll: (definition: unknown, options?: unknown) =>
    Effect.andThen(requireNameFirst(definition), OutboxAdmin.removeAll(definition, options))
}

export const listServerActions = Effect.fnUntraced(function*(
  name: string,
  tuid: Tuple.Tuple,
  input?: PageOptions
): Effect.fn.Return<Page<DurableActionRow>, LookupError, Transaction> {
  const options = yield* validatePageOptions(input)
  const address = yield* validateAddress(name, tuid)
  const tx = yield* CurrentAttempt
  yield* requireDefinition(tx, name)
  return yield* toPage(tx, name, yield* OutboxAdmin.listStored(name, options, address.tuid), options)
})
