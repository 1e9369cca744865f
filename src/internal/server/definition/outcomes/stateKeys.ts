/**
 * The types that make a misspelt property of a state a compile error, as in
 * `DgenServer.noReply({ ...state, cuont: 1 })`. TypeScript would accept that, because it checks for excess properties
 * only in an object literal with a declared type. These types compare the names of the top-level properties instead.
 * Where they cannot know the names, they use `any`, which accepts every name.
 *
 * `0 extends 1 & T` tests whether `T` is `any`, and `T extends unknown` examines each member of a union separately.
 */

/**
 * `T`, or `Fallback` while `Subject` depends on a type parameter. The compiler cannot evaluate a check on a generic
 * state, and would reject every value. Here it cannot choose between the keys `"known"` and `string` either, so it uses
 * their common type `string`, which selects `Fallback`.
 */
export type UnlessGeneric<T, Fallback, Subject = T> = (
  & { readonly known: T }
  & { readonly [key: string]: Fallback }
)[[Subject] extends [unknown] ? "known" : string]

/** Methods, symbols and the type identifiers of Effect are not stored. */
type DataKeys<S> = {
  [K in keyof S & (string | number)]: K extends `~${string}` ? never
    : 0 extends 1 & S[K] ? `${K}`
    : S[K] extends Function ? never
    : `${K}`
}[keyof S & (string | number)]

/** The property names of each member of the union `S`. Primitives and arrays have none, and a record can have any. */
type MemberKeys<S> = unknown extends S ? any
  : S extends string | number | bigint | boolean | symbol | null | undefined | void | ReadonlyArray<unknown> ? never
  : [keyof S] extends [never] ? any
  : string extends keyof S ? any
  : DataKeys<S>

type OrAny<Keys> = [Keys] extends [never] ? any : Keys

/**
 * The names of the properties of a state or of any member of a union, or `any` if the type does not determine them.
 *
 * @since 0.1.0
 * @category utility types
 */
export type StateKeys<State> = UnlessGeneric<OrAny<MemberKeys<State>>, any>

/**
 * Makes an outcome assignable only to an outcome whose state has all of its properties. It also keeps the compiler from
 * merging the two when a handler returns either.
 */
export interface HasStateKeys<out Keys> {
  readonly "~effect-dgen/DgenServer/StateKeys"?: Keys
}

/** The members of a union state that `S` can be. */
type MatchingMembers<S, State> = State extends unknown ? [S] extends [State] ? State : never : never

/** The key of `S` with the name `K`. It can be a number. */
type KeyOf<S, K> = (K | (K extends `${infer N extends number}` ? N : never)) & keyof S

/**
 * The properties of `S` that the state does not declare. It ignores a property of the form `name?: undefined`, which the
 * compiler adds to the members of a union of object literals.
 */
export type UnknownProperties<S, State> = 0 extends 1 & MemberKeys<S> ? never
  : S extends unknown ? {
      [
        K in Exclude<
          MemberKeys<S>,
          StateKeys<[MatchingMembers<S, State>] extends [never] ? State : MatchingMembers<S, State>>
        >
      ]: {} extends Pick<S, KeyOf<S, K>> ? [S[KeyOf<S, K>]] extends [undefined] ? never : K : K
    } extends infer Found ? Found[keyof Found] & string : never
  : never
