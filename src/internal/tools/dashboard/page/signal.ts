// An observable value outside the component tree, through which any button can open the dashboard's one dialog. The
// hook `use` renders its component again when the value changes.
import { useEffect, useState } from "preact/hooks"

export const createSignal = <A>(initial: A) => {
  let value = initial
  const listeners = new Set<(value: A) => void>()
  return {
    get: (): A => value,
    set: (next: A): void => {
      value = next
      for (const listener of listeners) listener(next)
    },
    use: (): A => {
      const [current, setCurrent] = useState(() => value)
      useEffect(() => {
        const listener = (next: A) => setCurrent(() => next)
        listeners.add(listener)
        listener(value)
        return () => {
          listeners.delete(listener)
        }
      }, [])
      return current
    }
  }
}
