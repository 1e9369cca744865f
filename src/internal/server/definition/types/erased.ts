/**
 * The public types of clients, handles and service classes, with the application's schemas replaced by `unknown` and
 * every feature enabled. The runtime builds these objects without knowing the schemas. It declares them with these
 * types, so that the compiler notices a method that is missing, or that differs from what users see.
 *
 * The compiler reports an extra member only in an object literal, and not behind a spread. Each builder whose result is
 * spread therefore declares its own part with `Pick`.
 */
import type * as Context from "effect/Context"
import type * as Schema from "effect/Schema"
import type { Call, Cast, Info } from "../declarations/protocol.ts"
import type { CallMethod } from "../model/model.ts"
import type { Durable } from "../outcomes/durable.ts"
import type * as Api from "./api.ts"
import type { ServiceClass } from "./serviceClass.ts"

export type Messages = {
  readonly call: Call<Schema.Unknown, Schema.Unknown, Schema.Unknown, true>
  readonly cast: Cast<Schema.Unknown>
  readonly info: Info<Schema.Unknown>
}

interface Actions {
  readonly durable: Durable<Schema.Unknown>
}

/** Replaces the type parameters of each method with their constraints. */
export type Methods<T> = {
  readonly [K in keyof T]: T[K] extends (...args: infer Args) => infer Result ? (...args: Args) => Result : T[K]
}

/** Stands for the class that the application declares. */
export interface Self {
  readonly key: string
}

export type Client = Api.Client<Messages, unknown, unknown>

export type KillableClient = Api.KillableClient<Messages, unknown, unknown>

export type HostedClient = Api.HostedClient<Messages, unknown, unknown, unknown>

export type Handle = Api.Handle<Messages, unknown, unknown, unknown>

/** The members that the library adds to Effect's service class. */
export type Members = Methods<
  Omit<
    ServiceClass<Self, string, unknown, Messages, Actions, boolean, unknown, string, unknown>,
    keyof Context.Service<Self, Handle>
  >
>

/** A client before its call methods are wrapped in the validation of their options. */
export type WithRawCalls<C> = { readonly [K in keyof C]: K extends "call" | "priorityCall" ? CallMethod : C[K] }
