/*
 * The backoff request (decision 49). A host commits to a server again and again, and may be idle in between. A transaction
 * of another process writes the same server. It may be so slow that the host commits during each of its attempts. It may also
 * conflict on keys of its own for ever, or crash. The store may begin with a request that an earlier crash has left.
 * The host may make requests of its own. Their tickets are younger, because the host's transactions end.
 *
 * Time is reduced to one assumption: a backoff outlasts the first attempt after its request.
 *
 * Safety: the host does not spoil an attempt for which it has found a request, or whose request came during its own attempt.
 *
 * Not modelled: the wait lists within a process, shared commits, several hosts or objects, the number of conflicts before
 * a request, and a blind request that replaces an older one.
 *
 * WITHOUT_REQUEST violates slowEnds: the host commits during every attempt.
 * WITHOUT_READ violates slowEnds: a host that is idle when a request arrives never notices it.
 * WITHOUT_TICKET violates slowEnds: the key holds a request of the host whenever the slow transaction looks at it.
 * WITHOUT_BLIND violates slowEnds: the host changes the key during every request.
 * WITHOUT_KEY_CONFLICT violates assertion: an attempt that began before the request commits during the backoff.
 * WITHOUT_ONE_BACKOFF violates hostGoesOn: a request that a crash has left stops the server.
 * WITHOUT_KEEPING violates hostGoesOn: a transaction that cannot commit renews its request during every attempt of the host.
 */

/* The store, and whether a commit has changed what the running attempt of each process has read. */
bool request, hostRequest, isHostStale, isSlowStale, isRequestStale

/* Whether the slow transaction has requested a backoff for an attempt that has not ended. */
bool isProtected
bool hasSlowEnded, isHopeless, hasHostCommitted

/* `store/transaction/contention/backoffRequest.ts` (readRequests, admit, backOff) */
proctype host() {
  bool hasFound, hasBackedOff
  do
  :: atomic {
       hasHostCommitted = false; isHostStale = false
       if
       :: !request -> hostRequest = true; isRequestStale = true; isSlowStale = true
       :: skip
       fi
#ifndef WITHOUT_READ
       hasFound = request
#endif
     }
     if
     :: hasFound && !hasBackedOff ->
        !isProtected
#ifndef WITHOUT_ONE_BACKOFF
        hasBackedOff = true
#endif
     :: else ->
        atomic {
          if
          :: isHostStale
          :: else ->
#ifndef WITHOUT_READ
             assert(hasBackedOff || !isProtected)
#endif
             isSlowStale = true; hasHostCommitted = true
             isRequestStale = isRequestStale || hostRequest; hostRequest = false
             request = request && !hasBackedOff; hasBackedOff = false
          fi
        }
     fi
  od
}

#ifdef WITHOUT_KEEPING
#define MAY_REQUEST true
#elif defined(WITHOUT_TICKET)
#define MAY_REQUEST (!request && !hostRequest)
#else
#define MAY_REQUEST !request
#endif

inline writeRequest() {
  request = true; hostRequest = false; isProtected = true
#ifndef WITHOUT_KEY_CONFLICT
  isHostStale = true
#endif
}

/* `store/transaction/contention/backoffRequest.ts` (#findOrRequest) */
proctype slow() {
  do
  :: isSlowStale = false
     atomic {
       isProtected = false
       if
       :: !isSlowStale && !isHopeless -> isHostStale = true; request = false; break
       :: isHopeless -> break /* The process crashes. */
       :: isSlowStale || isHopeless
       fi
     }
#ifndef WITHOUT_REQUEST
     if
     :: atomic { MAY_REQUEST -> isRequestStale = false }
        if
        :: atomic { !isRequestStale -> writeRequest() }
        :: isRequestStale
#ifndef WITHOUT_BLIND
           atomic { writeRequest() }
#endif
        fi
     :: else
     fi
#endif
  od
  hasSlowEnded = true
}

init {
  atomic {
    if :: request = true :: skip fi
    if :: isHopeless = true :: skip fi
    run host(); run slow()
  }
}

ltl slowEnds { <> (hasSlowEnded || isHopeless) }
ltl hostGoesOn { [] <> hasHostCommitted }
