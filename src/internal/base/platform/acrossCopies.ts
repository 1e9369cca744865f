/**
 * Bundlers and hot reloading put several copies of the library in one process, each with its own module state and classes.
 * A copy then works with the tenant layer, and inside the transactions, of another.
 *
 * Counters, limits and registries that belong to a process, a store or a tenant layer are therefore shared by name, and the
 * keys of a transaction's local values come from `Symbol.for`. A cache can stay in its copy. A shared object must not read the
 * private fields of another instance, whose class can be a different one.
 *
 * The shared objects change from version to version, so all copies in a realm must have the same one.
 */
import { getOrCreate } from "../collections/getOrCreate.ts"
import { VERSION } from "./version.ts"

/** The library's only property of the global object. Every version must find the `version` of any other in it. */
const SHARED = Symbol.for("effect-dgen")

interface Shared {
  readonly version: string
  readonly values: Map<string, unknown>
}

const sharedValues = (): Shared["values"] => {
  if (!(SHARED in globalThis)) {
    Object.defineProperty(globalThis, SHARED, { value: { version: VERSION, values: new Map() } satisfies Shared })
  }
  const { values, version }: Shared = Reflect.get(globalThis, SHARED)
  if (version === VERSION) return values
  throw new Error(
    `effect-dgen ${VERSION} cannot be loaded, because this process has already loaded effect-dgen ${version}. ` +
      "Install only one version (npm ls effect-dgen lists them), build every bundle again, and restart the process"
  )
}

/** Returns the value with this name that all copies share. The first copy makes it. Throws if that had another version. */
export const sharedValue = <A>(name: string, make: () => A): A => {
  const values = sharedValues()
  if (!values.has(name)) values.set(name, make())
  return values.get(name) as A
}

export const sharedWeakMap = <K extends object, V>(name: string): WeakMap<K, V> =>
  sharedValue(name, () => new WeakMap())

/** Like `memoize`, with results that all copies share. */
export const memoizeAcrossCopies = <K extends object, V extends object>(name: string, make: (key: K) => V) => {
  const values = sharedWeakMap<K, V>(name)
  return (key: K): V => getOrCreate(values, key, make)
}

/** Makes `instanceof` accept the instances of all copies of a class in this version. Schema classes use `isInstanceOf` instead. */
export const recognizeCopies = (type: { readonly prototype: object }, name: string): void => {
  const brand = Symbol.for(`effect-dgen/${VERSION}/class/${name}`)
  Object.defineProperty(type.prototype, brand, { value: true })
  Object.defineProperty(type, Symbol.hasInstance, {
    value: (value: unknown) => typeof value === "object" && value !== null && brand in value
  })
}
