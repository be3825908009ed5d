# Stand-ins for later releases, for `make test-kubernetes`. IMAGE is the image under test.
ARG IMAGE=elastic-daemon:0.5.0-cpu

FROM ${IMAGE} AS compatible
USER 0
RUN cd /opt/elastic/lib/python3.*/site-packages/elastic_daemon \
    && echo '__version__ += ".post1"' >>__init__.py
USER 65532:65532

FROM ${IMAGE} AS incompatible
USER 0
RUN cd /opt/elastic/lib/python3.*/site-packages/elastic_daemon \
    && echo '# All ranks of a group must run the same code.' >>rank/__init__.py
USER 65532:65532
