/**
 * Wraps functions of the platform, without keeping a test's mocks alive. A named import, such as
 * `import { randomUUID } from "node:crypto"`, sees a wrapper only after `syncBuiltinESMExports`. But that updates the named
 * imports of every built-in module. If a test has mocked `fs.existsSync` at that moment, the import would keep the mock after
 * the test has restored the function.
 *
 * Owner: the process. The wrappers stay once they are installed, and all copies of the library share them.
 */
import { isBuiltin, syncBuiltinESMExports } from "node:module"
import { tryOr } from "../diagnostics/safeInspection.ts"
import { sharedWeakMap } from "../platform/acrossCopies.ts"

const originalsOfWrappers = sharedWeakMap<Function, Function>("builtinWrappers")

const unwrap = (value: Function): Function => originalsOfWrappers.get(value) ?? value

/** Recognizes the mocks of `node:test`, Vitest, Jest and Sinon. */
const isMock = (value: Function): boolean =>
  ["mock", "isSinonProxy"].some((key) => tryOr(() => Reflect.get(value, key), undefined) !== undefined)

/** Returns the functions of the built-in modules that are loaded, by their full names. It calls no getter. */
const listFunctions = (): ReadonlyMap<string, Function> => {
  const functions = new Map<string, Function>()
  for (const entry of (process as { moduleLoadList?: ReadonlyArray<string> }).moduleLoadList ?? []) {
    const name = entry.replace("NativeModule ", "")
    if (!isBuiltin(name)) continue
    for (const [key, { value }] of Object.entries(Object.getOwnPropertyDescriptors(process.getBuiltinModule(name)))) {
      if (typeof value === "function") functions.set(`${name}.${key}`, unwrap(value))
    }
  }
  return functions
}

const functionsAtLoad = /* @__PURE__ */ listFunctions()

/**
 * Replaces a method or a getter with its wrapper, unless it is missing, frozen or wrapped already. A mock is left alone,
 * because restoring it would remove the wrapper.
 */
export const wrapBuiltin = (
  owner: object,
  name: string,
  part: "value" | "get",
  wrap: (original: Function) => Function
): void => {
  const original: unknown = Object.getOwnPropertyDescriptor(owner, name)?.[part]
  if (typeof original !== "function" || originalsOfWrappers.has(original) || isMock(original)) return
  const wrapper = wrap(original)
  originalsOfWrappers.set(wrapper, original)
  Reflect.defineProperty(owner, name, { [part]: wrapper })
}

/** Where OpenTelemetry, Sentry and graceful-fs keep the function that they have wrapped for the life of the process. */
const MARKS_OF_TOOLS = ["__original", "__sentry_original__", Symbol.for("graceful-fs.previous")]

/** Tools replace the methods of these globals without a mark. A named import of one is rare, so no tool updates that. */
const GLOBAL_MODULES = /* @__PURE__ */ new Set(["console", "process"])

/**
 * Lets named imports see the wrappers, and returns `true`, unless a test may have replaced a built-in function for now. The
 * named imports of `GLOBAL_MODULES` keep their functions, because those are put back for the moment of the update.
 */
export const updateNamedImports = (): boolean => {
  const swaps: Array<{ owner: object; key: string; atLoad: Function; now: Function }> = []
  for (const [name, value] of listFunctions()) {
    if (isMock(value)) return false
    const atLoad = functionsAtLoad.get(name) ?? value
    if (value === atLoad || isMock(atLoad) || MARKS_OF_TOOLS.some((mark) => Object.hasOwn(value, mark))) continue
    const [module, key] = name.split(".") as [string, string]
    if (!GLOBAL_MODULES.has(module)) return false
    swaps.push({ owner: process.getBuiltinModule(module)!, key, atLoad, now: value })
  }
  for (const { atLoad, key, owner } of swaps) Reflect.set(owner, key, atLoad)
  try {
    syncBuiltinESMExports()
  } finally {
    for (const { key, now, owner } of swaps) Reflect.set(owner, key, now)
  }
  return true
}
