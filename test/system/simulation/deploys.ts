/**
 * A rolling deploy of a new state version and a new message. Two old hosts run throughout, while a new host
 * starts, is rolled back and starts again. Each message must be handled exactly once and in order, and none may be
 * dead-lettered.
 */
import { Effect, Exit, Layer, Random } from "effect"
import { Admin, Tenant } from "effect-dgen"
import * as Check from "../../../src/testing/Check.ts"
import type { World } from "../../../src/testing/Simulation.ts"
import { makeVersion, type Version } from "../../server/hosting/versions.ts"
import { retryOnBackendError } from "./retry.ts"

const IDS = ["a", "b", "c", "d", "e"]

export interface Observations {
  /** The acknowledged lines of each server, by sender. */
  readonly acknowledged: Map<string, Map<string, Array<string>>>
}

export const makeObservations = (): Observations => ({ acknowledged: new Map(IDS.map((id) => [id, new Map()])) })

const inTenant = Effect.provide(Tenant.layer(["deploys"]))

const below = (limit: number) => Effect.map(Random.next, (value) => Math.floor(value * limit))

export const host = (version: Version) =>
  Layer.launch(makeVersion(version, version).layerHost({ deadLetterThreshold: 100, undecodableGrace: "1 day" })).pipe(
    Effect.retry(retryOnBackendError),
    inTenant
  )

/** Sends every kind of message to random servers. A new sender also upgrades states without a host. */
export const send = (observed: Observations, version: Version, count: number) =>
  Effect.gen(function*() {
    const { behaviour, Diary } = makeVersion(version, "sender")
    const options = { timeout: "1 minute" } as const
    for (let step = 0; step < count; step++) {
      const [id, line] = [IDS[yield* below(IDS.length)]!, `${version} ${step}`]
      const diary = yield* Diary.client({ tuid: [id] })
      const sends: ReadonlyArray<Effect.Effect<unknown, unknown, Tenant.Tenant>> = [
        diary.call("Add", line, options),
        diary.cast("Note", line),
        diary.call("Work", line, options),
        diary.castLater("Note", line, { delay: "2 seconds" }),
        Effect.andThen(diary.call("Sign", options), diary.cast("Note", line)),
        Tenant.transact(behaviour.callTx("Add", line, { tuid: [id] }))
      ]
      const kind = yield* below(version === "old" ? 4 : sends.length)
      const senders = observed.acknowledged.get(id)!
      // Only the first two kinds keep their order.
      const sender = kind < 2 ? version : line
      if (Exit.isSuccess(yield* Effect.exit(sends[kind]!))) senders.set(sender, [...senders.get(sender) ?? [], line])
      yield* Effect.sleep(yield* below(1_000))
    }
  }).pipe(inTenant)

/** Without faults, every server must reply within the default timeout, although the old hosts are still running. */
export const settle = (world: World, observed: Observations) =>
  Effect.gen(function*() {
    yield* world.stopFaults
    yield* Effect.sleep("3 minutes")
    const { Diary } = makeVersion("newState", "reader")
    const problems: Array<string> = []
    for (const id of IDS) {
      const diary = yield* Diary.client({ tuid: [id] })
      const waiting = yield* diary.queueLength
      const lines = yield* Effect.orElseSucceed(Effect.andThen(diary.call("Sign"), diary.call("Read")), () => undefined)
      if (waiting > 0 || lines === undefined) problems.push(`${id} does not handle its messages`)
      problems.push(...Check.exactlyOnce({ acknowledged: observed.acknowledged.get(id)! }, lines ?? []))
    }
    const { items } = yield* Tenant.transact(Admin.servers.list({ stuck: true }))
    return [...problems, ...items.map(({ stuck, tuid }) => `${tuid} is stuck: ${stuck}`)]
  }).pipe(inTenant)
