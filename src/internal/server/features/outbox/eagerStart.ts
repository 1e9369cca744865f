/**
 * Starts a durable action right after the commit that requests it, if its server's outbox is empty and a worker of this
 * process has room. That commit then also leases the action's job (`jobs/worker/eagerStart.ts`), which saves the
 * transaction in which a worker would claim it.
 *
 * Owner: each worker is listed here until its scope closes.
 *
 * 1. Only the head of an outbox starts eagerly, so the actions of a server keep their order.
 * 2. An action never starts its last attempt eagerly. A claim can take its slot meanwhile, and a crash during the wait
 *    for another slot would leave the action dead without a run.
 * 3. The action's handler yields before it starts, so that the caller of the message gets its reply first.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type * as Scope from "effect/Scope"
import type * as Tuple from "../../../../Tuple.ts"
import { getOrCreate } from "../../../base/collections/getOrCreate.ts"
import { singleKeyRange } from "../../../base/encoding/singleKey.ts"
import { decodeData, getJobKeys, type JobTypeModel } from "../../../jobs/definition/model.ts"
import { isLastAttempt } from "../../../jobs/definition/retry.ts"
import { encodedRow } from "../../../jobs/operations/operations.ts"
import { StoredSettings } from "../../../jobs/storage/settings.ts"
import { startEagerly } from "../../../jobs/worker/eagerStart.ts"
import type { Worker } from "../../../jobs/worker/worker.ts"
import type { Attempt, Keyspace } from "../../../store/transaction/attempt/attempt.ts"
import type { Prediction } from "../../../store/transaction/reads/speculation.ts"
import type { Definition } from "../../definition/model/model.ts"
import { getActionJobModels } from "./jobs.ts"
import { Heads, WaitingActions } from "./layout.ts"
import type { StartHead } from "./storage.ts"

/** The running workers, by the services of their tenant layer and by their action's job type. */
const workers = new WeakMap<object, WeakMap<JobTypeModel, Set<Worker<unknown>>>>()

/** Lets the servers of this tenant layer hand their actions to a worker, until the scope closes. */
export const offerWorker = (
  { services }: Keyspace,
  model: JobTypeModel,
  worker: Worker<unknown>
): Effect.Effect<void, never, Scope.Scope> =>
  Effect.suspend(() => {
    const offered = getOrCreate(getOrCreate(workers, services, () => new WeakMap()), model, () => new Set())
    offered.add(worker)
    return Effect.addFinalizer(() => Effect.sync(() => offered.delete(worker)))
  })

const findWorker = (tx: Attempt, model: JobTypeModel): Worker<unknown> | undefined =>
  workers.get(tx.keyspace.services)?.get(model)?.values().find((worker) => worker.canStartEagerly)

/** Returns the keys that an eager start of one of the definition's actions would read. */
export const readsOfEagerStart = (tx: Attempt, definition: Definition): ReadonlyArray<Uint8Array> =>
  [...getActionJobModels(definition).values()]
    .filter((model) => findWorker(tx, model) !== undefined)
    .map((model) => StoredSettings.prefixOf(getJobKeys(tx.prefix, model.type)))

/** Returns what the end of an action finds in the outbox, unless the server has requested another action meanwhile. */
const predictOutbox = (tx: Attempt, name: string, tuid: Tuple.Tuple): ReadonlyArray<Prediction> => {
  const head = Heads.in(tx.prefix, [name]).pack([tuid])
  return [
    { range: singleKeyRange(head), value: tx.applyWrites(head, undefined) },
    { range: WaitingActions.in(tx.prefix, [name]).bounds({ within: [tuid] }), value: undefined }
  ]
}

/** Returns the function that leases a new head of the server's outbox to a worker, if one can start it at once. */
export const startHeadEagerly =
  (tx: Attempt, definition: Definition, tuid: Tuple.Tuple): StartHead => ({ id, tag, ...job }, isAlone) => {
    const model = getActionJobModels(definition).get(tag)!
    const worker = findWorker(tx, model)
    if (worker === undefined || isLastAttempt(model, { attempts: 0, expiredLeases: 0 })) return Effect.succeed(false)
    // The handler gets the payload as it is stored, as after a claim. A claim also deals with one that cannot be decoded.
    const data = decodeData(model, id, job.data)
    if (Result.isFailure(data)) return Effect.succeed(false)
    const jobScope = { model, tx, keys: getJobKeys(tx.prefix, model.type) }
    const row = encodedRow(tx, { ...job, identity: id, requester: tuid }, undefined)
    const endReads = isAlone ? predictOutbox(tx, definition.name, tuid) : undefined
    const started = startEagerly(worker, jobScope, id, row, undefined, {
      data: data.success,
      endReads,
      yieldsFirst: true
    })
    return Effect.map(started, (leased) => leased !== undefined)
  }
