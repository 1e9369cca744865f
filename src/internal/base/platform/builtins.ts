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
import { sharedWeakMap } from "./acrossCopies.ts"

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

/** Lets named imports see the wrappers, and returns `true`, unless other code has replaced a built-in function for now. */
export const updateNamedImports = (): boolean => {
  for (const [name, value] of listFunctions()) {
    const atLoad = functionsAtLoad.get(name) ?? value
    if (isMock(value) || (value !== atLoad && !isMock(atLoad))) return false
  }
  syncBuiltinESMExports()
  return true
}
