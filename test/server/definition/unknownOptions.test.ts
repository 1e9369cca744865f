/** An ignored option would silently drop a limit, or run another server than the intended one. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { DgenServer, type Tenant } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"

const definition = { state: Schema.Int, events: Schema.Int, messages: { Add: DgenServer.cast() } }

class Started extends DgenServer.Service<Started>()("Started", definition) {}
class Hosted extends DgenServer.Service<Hosted>()("Hosted", { ...definition, hosted: true }) {}

const started = Started.behaviour({ init: Effect.succeed(0), handlers: { Add: (_, n) => DgenServer.noReply(n + 1) } })
const hosted = Hosted.behaviour({ init: Effect.succeed(0), handlers: { Add: (_, n) => DgenServer.noReply(n + 1) } })

const refuses = <A, E>(
  method: string,
  option: string,
  advice: string,
  make: (options: object) => Layer.Layer<A, E, Tenant.Tenant>
) =>
  it.effect(`${method} refuses the option ${option}`, () =>
    Effect.gen(function*() {
      const error: unknown = yield* Effect.flip(Effect.scoped(Layer.build(make({ [option]: 1 }))))
      assert.deepInclude(error, { _tag: "InvalidOption", option })
      assert.include(String(error), advice)
    }).pipe(Effect.provide(DgenTest.layer())))

refuses(
  "start",
  "lockTimout",
  "Did you mean lockTimeout?",
  (options) => Layer.effectDiscard(Started.start(started, { tuid: ["a"], ...options }))
)
refuses("layer", "tuid", "in start", (options) => Started.layer(started, options))
refuses("layerHost", "maxAction", "Did you mean maxActions?", (options) => Hosted.layerHost(hosted, options))
refuses("layerHost", "consume", "in start", (options) => Hosted.layerHost(hosted, options))
refuses("layerInline", "deadLetterThreshold", "in layerHost", (options) => Hosted.layerInline(hosted, options))
refuses(
  "layerProjection",
  "timeout",
  "not a known option",
  (options) => Hosted.layerProjection("p", () => Effect.void, options)
)
