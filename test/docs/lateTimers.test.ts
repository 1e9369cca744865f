/** Runs the deadline of docs/guides/timers.md that allows for downtime. */
import { assert, it } from "@effect/vitest"
import { type Duration, Effect, type Layer } from "effect"
import { Tenant } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { TestClock } from "effect/testing"
import { importCode } from "./importCode.ts"
import { programSource } from "./programs.ts"

const { Device, DeviceHost } = await importCode(
  "late-timers",
  `${programSource("silence")}\nexport { Device, DeviceHost }`
)

const beat = (id: string) => Tenant.transact(Device.castTx("Beat", { tuid: [id] }) as Effect.Effect<void>)

const stateOf = (id: string) =>
  Effect.flatMap(Device.client({ tuid: [id] }) as Effect.Effect<{ state: Effect.Effect<string> }>, ({ state }) => state)

const inProcess = <A, E>(...steps: ReadonlyArray<Effect.Effect<A, E, Tenant.Tenant>>) =>
  Effect.provide(Effect.all(steps), DeviceHost as Layer.Layer<never>)

it.effect.each<Duration.Input>(["40 minutes", "280 seconds"])(
  "after a downtime of %s, only a device that does not reconnect counts as offline",
  (downtime) =>
    Effect.gen(function*() {
      yield* inProcess(TestClock.adjust("10 minutes"), beat("alive"), beat("dead"), TestClock.adjust("10 seconds"))
      yield* TestClock.adjust(downtime)
      const states = yield* inProcess<unknown, unknown>(
        TestClock.adjust("2 minutes"),
        stateOf("alive"),
        beat("alive"),
        TestClock.adjust("4 minutes"),
        stateOf("alive"),
        stateOf("dead")
      )
      assert.deepStrictEqual(states.filter((state) => typeof state === "string"), ["online", "online", "offline"])
    }).pipe(Effect.provide(DgenTest.layer()))
)
