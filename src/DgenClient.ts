/**
 * Clients for programs that only send messages, such as a serverless function.
 *
 * A class that extends `DgenServer.Service` has methods that run servers, so a bundle that contains the class also contains
 * hosts, jobs and projections. A bundle that uses this module instead has none of them.
 *
 * @since 0.1.0
 */
import * as Effect from "effect/Effect"
import type { Client as ServerClient, InvalidTuid } from "./DgenServer.ts"
import { resolveTuidUnchecked, withCallOptions, withoutOptions } from "./internal/server/api/arguments.ts"
import { makeCallMethod } from "./internal/server/api/call.ts"
import { makeServerKeys, sendCasts } from "./internal/server/core/client/client.ts"
import {
  compileDefinition,
  compileProtocol,
  resolveNameAndOptions
} from "./internal/server/definition/declarations/compile.ts"
import type * as Types from "./internal/server/definition/declarations/protocol.ts"
import type { StateVersions } from "./internal/server/definition/declarations/versions.ts"
import type { CastInput } from "./internal/server/definition/model/model.ts"
import type { Address, AddressArgs } from "./internal/server/definition/options/options.ts"
import type * as Erased from "./internal/server/definition/types/erased.ts"
import type { DefinitionOptions } from "./internal/server/definition/types/serviceClass.ts"
import { checkTuidSchema } from "./internal/server/storage/layout/tuid.ts"
import { CurrentTenant, type Tenant } from "./internal/store/tenant/service.ts"
import type * as Tuple from "./Tuple.ts"

/**
 * The client of one server. Its methods are those of `DgenServer.Client`, with the same options and errors.
 *
 * @category models
 * @since 0.1.0
 */
export interface Client<M> extends Pick<ServerClient<M, unknown>, "call" | "cast" | "castAll"> {}

/**
 * The result of {@link make}. `client` fails with `InvalidTuid` if the address is invalid.
 *
 * @category models
 * @since 0.1.0
 */
export interface Definition<Name extends string, M, IsHosted extends boolean = false, Tuid = Tuple.Tuple>
  extends Types.Protocol<Name, M, Tuid>, Types.HasServerTypes<unknown, M, {}, Tuid>
{
  readonly client: (
    ...address: AddressArgs<IsHosted extends true ? true : readonly [Name] extends Tuid ? false : true, Tuid>
  ) => Effect.Effect<Client<M>, InvalidTuid, Tenant>
}

type Stored = Types.PureSchema | StateVersions<any>
type Options<H, Tuid> = DefinitionOptions<Stored, Types.Actions, H, Stored, never, Tuid>

/**
 * Creates a definition that has only `client`. It takes the arguments of `DgenServer.Service`, and they must be the same
 * there, so keep them in a module that both programs import. A sender needs more than the messages: it notifies hosts,
 * respects `maxQueueLength` and records which fields are secret.
 *
 * Throws a `TypeError` if the definition is invalid.
 *
 * **Example** (Calling a server that another program hosts)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer, Schema } from "effect"
 * import { DgenClient, DgenServer, MemoryBackend, Protocol, Tenant } from "effect-dgen"
 *
 * // Both programs import this.
 * const options = {
 *   hosted: true,
 *   state: Schema.Int,
 *   messages: { Add: Protocol.call({ payload: Schema.Int, success: Schema.Int }) }
 * } as const
 *
 * // The program that sends.
 * const add = Effect.gen(function*() {
 *   const counter = yield* DgenClient.make("Counter", options).client({ tuid: ["visits"] })
 *   return yield* counter.call("Add", 2)
 * })
 *
 * // The program that hosts.
 * class Counter extends DgenServer.Service<Counter>()("Counter", options) {}
 * const host = Counter.layerHost(Counter.behaviour({
 *   init: Effect.succeed(0),
 *   handlers: { Add: (by, count) => DgenServer.reply(count + by, count + by) }
 * }))
 *
 * const live = host.pipe(Layer.provideMerge(Tenant.layer(["app"])), Layer.provide(MemoryBackend.layer))
 * await Effect.runPromise(Effect.provide(add, live)) // => 2
 * ```
 *
 * @category constructors
 * @since 0.1.0
 */
export const make: {
  <
    const Name extends string,
    M extends Types.Messages,
    const H extends boolean = false,
    Shared = Tuple.Tuple,
    Tuid = Shared
  >(
    protocol: Types.Protocol<Name, M, Shared>,
    options: Options<H, Tuid>
  ): Definition<Name, M, H, Tuid>
  <const Name extends string, const M extends Types.Messages, const H extends boolean = false, Tuid = Tuple.Tuple>(
    name: Name,
    options: Options<H, Tuid> & { readonly messages: M }
  ): Definition<Name, M, H, Tuid>
} = (nameOrProtocol: string | Types.Protocol<string, Types.Messages, any>, input: unknown): any => {
  const [name, options] = resolveNameAndOptions(nameOrProtocol, input)
  const definition = compileDefinition(name, options)
  checkTuidSchema(definition)
  const client = Effect.fnUntraced(function*(address?: Address) {
    const tenant = yield* CurrentTenant
    const keys = yield* makeServerKeys(definition, tenant, resolveTuidUnchecked(definition, address))
    const target = { definition, tenant, keys }
    return {
      call: withCallOptions(definition, "call", makeCallMethod(target, "call")),
      cast: (tag: string, payload?: unknown, options?: unknown) => sendCasts(target, "cast", [[tag, payload, options]]),
      castAll: (messages: ReadonlyArray<CastInput>, options?: unknown) =>
        withoutOptions(definition, options, sendCasts(target, "castAll", messages))
    } satisfies Client<Erased.Messages>
  })
  const protocol = compileProtocol(name, options) as Types.Protocol<string, Erased.Messages>
  return { ...protocol, client } satisfies Definition<string, Erased.Messages, boolean>
}
