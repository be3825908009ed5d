/* ncclCommGetAsyncError with NCCL's signature (nccl.h). The test provides the communicator struct. */

struct ncclComm {
    int error;  /* the asynchronous error */
    int result; /* the return value of the call */
    int calls;
};

int ncclCommGetAsyncError(struct ncclComm *comm, int *asyncError)
{
    comm->calls++;
    *asyncError = comm->error + OFFSET; /* OFFSET is nonzero in the library that must not be used */
    return comm->result;
}
