/**
 * The admin operations that count and list durable actions, and requeue or remove dead ones. They need only the name of
 * a definition, because the CLI and the dashboard do not have its code. Payloads are redacted with the manifests of the
 * actions' job types.
 *
 * A *durable action* is a side effect that a server has requested. It waits in the server's *outbox*, a queue whose
 * first action runs as a job, and is *dead* once that job is no longer retried. A job type's *manifest* is a stored
 * *mask*, which says which fields of its data are secret.
 */
import type * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import * as Record from "effect/Record"
import type { BackendError } from "../../../../BackendError.ts"
import type { Transaction } from "../../../../Transaction.ts"
import type * as Tuple from "../../../../Tuple.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import type { Page } from "../../../base/encoding/page.ts"
import * as Options from "../../../base/options/options.ts"
import type { UnstableShape } from "../../../base/platform/unstableShape.ts"
import { withJobScope } from "../../../jobs/definition/model.ts"
import { countStates, PAGE_LIMIT } from "../../../jobs/operations/list.ts"
import type { RequeueOptions } from "../../../jobs/operations/operations.ts"
import { countCancelled } from "../../../jobs/storage/cancelHints.ts"
import { readJobManifest } from "../../../jobs/storage/manifest.ts"
import * as OutboxAdmin from "../../../server/features/outbox/admin.ts"
import { readJobScopes } from "../../../server/features/outbox/purge.ts"
import { actionJobType, readStoredTags } from "../../../server/features/outbox/storage.ts"
import type { Tenant } from "../../../store/tenant/service.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { CurrentAttempt, withAttempt } from "../../../store/transaction/attempt/service.ts"
import { summarizeError } from "../display/errorSummary.ts"
import { plural } from "../display/format.ts"
import {
  type ElementRow,
  formatAddress,
  printElement,
  toElementRow,
  toTuidRow,
  type Tuid
} from "../display/tupleSyntax.ts"
import { decodeActionPayload, type Display, type ReadOptions, type Value } from "../display/values.ts"
import { mayLeaveSome, pinJobs } from "../jobs/confirmed.ts"
import { force } from "../jobs/requeue.ts"
import { describeSkipped, warnOfActions, warnOfOne } from "../jobs/requeueWarning.ts"
import { stateFilter } from "../jobs/selection.ts"
import type { LookupError } from "../operation/errors.ts"
import * as Input from "../operation/input.ts"
import { requireDefinition, requireServer } from "../operation/nameLookup.ts"
import * as Operation from "../operation/operation.ts"
import { ROWS_AT_A_TIME, runTransaction } from "../operation/scan.ts"
import { describeLeftOfServer, warnOfServer } from "./deadActionWarning.ts"

/**
 * A durable action as it is listed without its definition.
 *
 * @stability unstable
 */
export interface DurableActionRow extends Omit<OutboxAdmin.DurableAction<string, never>, "tuid" | "payload"> {
  readonly tuid: Tuid
  readonly payload: Value
  /** The action's job. An action has none while it waits for earlier actions of its server. */
  readonly job: { readonly type: ElementRow; readonly id: ElementRow } | undefined
}

interface AsOf {
  /** Leaves the actions that have died after this time. */
  readonly asOf?: DateTime.DateTime.Input
}

interface OfServer {
  /** Requeues only the actions of this server, and fails with `NameNotFound` if it does not exist. Default: all servers. */
  readonly tuid?: Tuple.Tuple
}

/** The operations of `Admin.durableActions` when they are given the name of a definition. */
export interface DurableActionsByName {
  readonly counts: (definition: string) => Effect.Effect<OutboxAdmin.DurableCounts, LookupError, Transaction>
  readonly list: (
    definition: string,
    options?: OutboxAdmin.DurableListOptions & ReadOptions
  ) => Effect.Effect<Page<UnstableShape<DurableActionRow>>, LookupError, Transaction>
  readonly requeue: (
    definition: string,
    id: string,
    options?: RequeueOptions
  ) => Effect.Effect<void, LookupError, Transaction>
  readonly requeueAll: (
    definition: string,
    options?: RequeueOptions & AsOf & OfServer
  ) => Effect.Effect<number, LookupError | BackendError, Tenant>
  readonly remove: (
    definition: string,
    id: string
  ) => Effect.Effect<void, LookupError, Transaction>
  readonly removeAll: (
    definition: string,
    options?: { readonly limit?: number | undefined } & AsOf
  ) => Effect.Effect<number, LookupError | BackendError, Tenant>
}

const toRow = (tx: Attempt, name: string, action: OutboxAdmin.StoredAction, display: Display) => {
  const { data, tuid, ...fields } = action
  const type = actionJobType(name, action.tag)
  return Effect.map(readJobManifest(tx, type), (mask): DurableActionRow => ({
    ...fields,
    tag: sanitizeText(action.tag),
    error: sanitizeText(action.error),
    tuid: toTuidRow(tuid),
    payload: decodeActionPayload(data, { ...display, mask }),
    job: action.scheduledAt && { type: toElementRow(type), id: toElementRow(action.id) }
  }))
}

const listActions = Effect.fnUntraced(function*(
  { cursor: start, definition, full, limit, state, tuid, values }: OutboxAdmin.DurableListOptions & Display & {
    readonly definition: string
    readonly tuid?: Tuple.Tuple
  }
): Effect.fn.Return<Page<DurableActionRow>, LookupError, Transaction> {
  const tx = yield* CurrentAttempt
  yield* requireDefinition(tx, definition)
  const { cursor, items } = yield* OutboxAdmin.listStored(definition, { cursor: start, limit, state }, tuid)
  return {
    items: yield* Effect.forEach(items, (item) => toRow(tx, definition, item, { values, full }), {
      concurrency: ROWS_AT_A_TIME
    }),
    cursor
  }
})

/** The fields that the list of a definition's actions shares with the list of one server's actions. */
const actionList = {
  limit: { default: 100, max: PAGE_LIMIT },
  run: listActions,
  columns: (row: DurableActionRow) => ({
    TUID: row.tuid,
    ACTION: row.tag,
    STATE: row.job === undefined ? "waiting" : row.state,
    ATTEMPTS: row.attempts,
    "JOB TYPE": row.job?.type,
    ID: row.id,
    ERROR: summarizeError(row.error),
    PAYLOAD: row.payload
  })
}

export const serverActions = Operation.list("servers.durableActions", {
  ...actionList,
  description: "List the durable actions of a server with their jobs, the dead ones in the order of their requests",
  arguments: Input.server,
  options: Input.display
})

const requireName = (definition: string) => withAttempt((tx) => requireDefinition(tx, definition))

const requireNameFirst = (definition: string) => runTransaction(() => requireName(definition))

const requireTarget = (name: string, tuid: Tuple.Tuple | undefined) =>
  Effect.andThen(
    requireNameFirst(name),
    tuid === undefined ? Effect.void : runTransaction((tx) => requireServer(tx, { name, tuid }))
  )

const readModels = (definition: string) =>
  Effect.map(withAttempt((tx) => readJobScopes(tx, definition)), (scopes) => scopes.map(({ model }) => model))

const pinDead = ({ definition }: { readonly definition: string }) =>
  Effect.flatMap(readModels(definition), (models) => pinJobs(models, "dead"))

/** A cancelled action is stored as a dead one, and is removed with them. `dead` therefore includes the `cancelled`. */
const countRemovable = Effect.fnUntraced(function*(definition: string) {
  const sums = { dead: 0, cancelled: 0 }
  for (const model of yield* Effect.andThen(requireName(definition), readModels(definition))) {
    sums.dead += (yield* countStates(model)).dead
    sums.cancelled += yield* withJobScope(model, countCancelled)
  }
  return sums
})

const DEFINITION = [["definition", Input.definition]] as const

/** The dashboard changes a single action through the action's job. */
const onOne = {
  arguments: [...DEFINITION, ["id", Input.text("Id of a dead durable action")]] as const,
  hasNoEndpoint: true
}

export const durableActionOperations = {
  counts: Operation.query("durableActions.counts", {
    arguments: DEFINITION,
    description: "Count the durable actions of a definition by state",
    run: ({ definition }) => Effect.andThen(requireName(definition), OutboxAdmin.counts(definition))
  }),
  list: Operation.list("durableActions.list", {
    arguments: DEFINITION,
    ...actionList,
    description: "List the durable actions of a definition, with their servers and jobs",
    options: { state: Input.optional(stateFilter), ...Input.display }
  }),
  requeue: Operation.mutation("durableActions.requeue", {
    ...onOne,
    description: "Move a dead durable action to the end of its server's outbox",
    options: { force },
    warn: Effect.fnUntraced(function*({ definition, id }) {
      yield* requireName(definition)
      const { jobScope, row } = yield* OutboxAdmin.findDeadAction(definition, id)
      return warnOfOne("durable action", row, jobScope.tx.timeMillis)
    }),
    run: ({ definition, force, id }) =>
      Effect.andThen(requireName(definition), OutboxAdmin.requeue(definition, id, { force })),
    report: (_, { id }) => `Requeued the durable action ${id}.`
  }),
  requeueAll: Operation.mutation("durableActions.requeueAll", {
    arguments: DEFINITION,
    description: "Requeue the dead durable actions of a definition or of one server, in the order of their requests",
    options: {
      tuid: Input.filter(Input.described(Input.serverTuid, "Only the actions of this server, such as [\"cart\",7]")),
      force,
      asOf: Input.asOf
    },
    ownsTransactions: true,
    pin: pinDead,
    warn: Effect.fnUntraced(function*({ asOf, definition, force, tuid }) {
      yield* requireName(definition)
      if (tuid !== undefined) return yield* warnOfServer({ asOf, definition, force, tuid })
      return warnOfActions(definition, yield* withAttempt((tx) => readStoredTags(tx, definition)), { asOf, force })
    }),
    run: ({ definition, force, ...options }) =>
      Effect.andThen(requireTarget(definition, options.tuid), OutboxAdmin.requeueAll(definition, { force }, options)),
    report: (count, { definition, tuid }) =>
      `Requeued ${plural(count, "durable action")} of ${
        tuid === undefined ? sanitizeText(definition) : formatAddress(definition, tuid)
      }.`,
    remark: ({ asOf, definition, force, tuid }) =>
      tuid === undefined
        ? Effect.flatMap(readModels(definition), (models) => describeSkipped("durable action", models, { asOf, force }))
        : describeLeftOfServer({ asOf, definition, force, tuid })
  }),
  remove: Operation.mutation("durableActions.remove", {
    ...onOne,
    description: "Permanently remove a dead durable action",
    confirm: Effect.fnUntraced(function*({ definition, id }) {
      yield* requireName(definition)
      const { row: { requester }, tag } = yield* OutboxAdmin.findDeadAction(definition, id)
      const server = requester === undefined ? definition : formatAddress(definition, requester)
      return `It is ${printElement(tag)} of ${server}. Permanently remove the durable action ${id} of ${definition}?`
    }),
    run: ({ definition, id }) => Effect.andThen(requireName(definition), OutboxAdmin.remove(definition, id)),
    report: (_, { id }) => `Removed the durable action ${id}.`
  }),
  removeAll: Operation.mutation("durableActions.removeAll", {
    arguments: DEFINITION,
    description: "Permanently remove the dead durable actions of a definition",
    options: {
      limit: Input.optional(
        Input.fromRule(Options.integer(1, Number.MAX_SAFE_INTEGER), "integer", "Maximum number of actions to remove")
      ),
      asOf: Input.asOf
    },
    ownsTransactions: true,
    pin: pinDead,
    warn: Effect.fnUntraced(function*({ definition }) {
      const { cancelled, dead } = yield* countRemovable(definition)
      if (dead === 0) return Operation.nothingSelected(`${sanitizeText(definition)} has no dead durable actions.`)
      return cancelled === 0 ? undefined : `The dead actions include ${plural(cancelled, "cancelled action")}.`
    }),
    confirm: Effect.fnUntraced(function*({ asOf, definition, limit = Infinity }) {
      const { dead } = yield* countRemovable(definition)
      const bound = (yield* mayLeaveSome(yield* readModels(definition), "dead", asOf)) ? "at most " : ""
      return `Permanently remove ${bound}${plural(Math.min(dead, limit), "dead durable action")} of ${definition}?`
    }),
    run: ({ definition, limit, ...options }) =>
      Effect.andThen(requireNameFirst(definition), OutboxAdmin.removeAll(definition, { limit }, options)),
    report: (count, { definition }) => `Removed ${plural(count, "durable action")} of ${sanitizeText(definition)}.`
  })
}

const { counts, list, remove, removeAll, requeue, requeueAll } = OutboxAdmin
const BY_CLASS = { counts, list, remove, removeAll, requeue, requeueAll }

/** Its type is checked here, because the functions for a class accept any first argument. */
const BY_NAME = Operation.toFunctions(durableActionOperations) satisfies DurableActionsByName

/** The public type of `list` derives the tags and payloads of the actions from the class. */
type ByClass = Omit<typeof BY_CLASS, "list"> & {
  readonly list: (
    ...args: Parameters<typeof list>
  ) => Effect.Effect<Page<any>, Effect.Error<ReturnType<typeof list>>, Transaction>
}

/**
 * The functions of `Admin.durableActions`. Each takes the name of a definition, or the application's server class. With
 * a class, it calls `OutboxAdmin` directly.
 */
export const durableActionAdmin = Record.map(
  BY_NAME,
  (call, verb) => (definition: unknown, second?: any, third?: any) =>
    typeof definition === "string" ? call(definition, second, third) : BY_CLASS[verb](definition, second, third)
) as typeof BY_NAME & ByClass
