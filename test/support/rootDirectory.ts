import type { Backend } from "effect-dgen"

/** Wraps a backend so that all directory paths are prefixed with `root`. */
export const withRootDirectory = (
  root: ReadonlyArray<string>,
  backend: Backend.Backend["Service"]
): Backend.Backend["Service"] => {
  const { exists, find, list, open, remove } = backend.directory
  const underRoot =
    <Rest extends Array<unknown>, A>(operation: (path: ReadonlyArray<string>, ...rest: Rest) => A) =>
    (path: ReadonlyArray<string>, ...rest: Rest) => operation([...root, ...path], ...rest)
  return {
    ...backend,
    directory: {
      open: underRoot(open),
      find: underRoot(find),
      remove: underRoot(remove),
      exists: exists && underRoot(exists),
      list: list && underRoot(list)
    }
  }
}
